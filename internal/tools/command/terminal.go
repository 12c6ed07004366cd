package command

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/cheggaaa/pb/v3"
	"golang.org/x/term"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/units"
)

// Window is a terminal on which a command redraws its output.
type Window struct{ *os.File }

// WindowOf returns the terminal to which a command writes, or nil if it does not write to a
// terminal.
func WindowOf(out io.Writer) *Window {
	if file, ok := out.(*os.File); ok && term.IsTerminal(int(file.Fd())) {
		return &Window{file}
	}
	return nil
}

// defaultWidth and defaultHeight are the assumed size of a terminal that does not report one.
const defaultWidth, defaultHeight = 80, 24

// Size returns the window's width and height in characters. It may change at any time.
func (w *Window) Size() (width, height int) {
	width, height, err := term.GetSize(int(w.Fd()))
	if err != nil {
		return defaultWidth, defaultHeight
	}
	// A terminal may know only one of the two, as after "stty cols 50".
	return cmp.Or(width, defaultWidth), cmp.Or(height, defaultHeight)
}

const (
	// These escape sequences make a terminal go to the first line, clear the rest of a line or of
	// the window, and cut lines at the edge or wrap them.
	goHome, clearLine, clearRest = "\x1b[H", "\x1b[K", "\x1b[J"
	cutLines, wrapLines          = "\x1b[?7l", "\x1b[?7h"
)

// Draw replaces the content of the window by the first lines of a text. It truncates lines at the
// edge.
func (w *Window) Draw(text string, height int) error {
	lines := strings.Split(strings.TrimSuffix(text, "\n"), "\n")
	lines = lines[:min(len(lines), height)]
	// In raw mode a line feed does not go back to the first column.
	_, err := io.WriteString(w, goHome+cutLines+strings.Join(lines, clearLine+"\r\n")+clearLine+clearRest+wrapLines)
	return err
}

// In raw mode, the program itself has to handle these keys. Ctrl-C and Ctrl-D quit, and Ctrl-Z
// suspends the program until its shell resumes it.
const (
	ctrlC = 0x03
	ctrlD = 0x04
	ctrlZ = 0x1a
)

// QuitByKey starts a goroutine that reads keys from a terminal, and calls quit when q, Ctrl-C or
// Ctrl-D is pressed. Ctrl-Z suspends the program. If the file is no terminal, QuitByKey does
// nothing.
//
// QuitByKey puts the terminal into raw mode, in which keys arrive without Enter. The caller must
// call restore to return to the previous mode.
func QuitByKey(in *os.File, quit context.CancelFunc) (restore func(), err error) {
	fd := int(in.Fd())
	if !term.IsTerminal(fd) {
		return func() {}, nil
	}
	previousMode, err := term.MakeRaw(fd)
	if err != nil {
		return nil, err
	}
	go func() {
		key := make([]byte, 1)
		for {
			if n, err := in.Read(key); err != nil || n == 0 {
				return
			}
			switch key[0] {
			case 'q', 'Q', ctrlC, ctrlD:
				quit()
				return
			case ctrlZ:
				// Suspend the process group (PID 0), as the terminal does outside raw mode. Restore
				// and MakeRaw fail only without a terminal.
				_ = term.Restore(fd, previousMode)
				_ = syscall.Kill(0, syscall.SIGTSTP)
				_, _ = term.MakeRaw(fd) // the shell has resumed the program
			}
		}
	}()
	return func() { _ = term.Restore(fd, previousMode) }, nil
}

// RedrawLine replaces the line on which the cursor of a terminal is. It truncates a text at the
// edge, because one that wraps could not be replaced.
func RedrawLine(out io.Writer, text string) {
	if w := WindowOf(out); w != nil {
		width, _ := w.Size()
		runes := []rune(text)
		text = string(runes[:min(len(runes), width-1)])
	}
	fmt.Fprint(out, "\r"+text+clearLine)
}

// ProgressBar shows on a terminal how far a command is. If Out is no terminal, it writes lines or
// nothing.
type ProgressBar struct {
	Out      io.Writer
	Terminal bool // whether Out is a terminal
	// Lines has a line written every lineInterval if Out is no terminal.
	Lines bool
	// Entries says that the total counts entries of a log. Otherwise it is in bytes.
	Entries bool

	last  time.Time // when the current interval began: at the last output, or in ProgressFunc
	shown bool      // whether the bar is on the terminal, so that Clear has to erase it
}

const (
	barTemplate  = `{{string . "step"}} {{bar . "[" "#" "#" "." "]"}} {{percent . "%3.0f%%" "100%"}} of {{string . "total"}}`
	lineTemplate = `{{string . "step"}}: {{percent . "%.0f%%" "100%"}} of {{string . "total"}}`
	// barWidth is the length of the line with the bar, in characters.
	barWidth = 60
	// barInterval is the shortest time between two updates.
	barInterval = 100 * time.Millisecond
	// lineInterval is the time between two lines. Shorter commands write none.
	lineInterval = 10 * time.Second
)

// ProgressFunc returns the callback through which a command reports its progress. On a terminal,
// the callback redraws the bar at most every barInterval. Elsewhere it prints a line at most every
// lineInterval. If Out is no terminal and b.Lines is not set, ProgressFunc returns nil.
func (b *ProgressBar) ProgressFunc() func(step string, done, total int64) {
	interval, template := barInterval, barTemplate
	if !b.Terminal {
		if !b.Lines {
			return nil
		}
		interval, template = lineInterval, lineTemplate
		b.last = time.Now() // delays the first line by one interval
	}
	return func(step string, done, total int64) {
		if time.Since(b.last) < interval {
			return
		}
		b.last = time.Now()
		amount := units.FormatBytes(total)
		if b.Entries {
			amount = fmt.Sprintf("%d entries", total)
		}
		bar := pb.New64(total).SetCurrent(min(done, total)).SetWidth(barWidth).SetTemplateString(template)
		text := bar.Set("step", step).Set("total", amount).String()
		if b.Terminal {
			RedrawLine(b.Out, text)
			b.shown = true
		} else {
			fmt.Fprintln(b.Out, text)
		}
	}
}

// Write writes a message in the place of the bar, which appears again below it.
func (b *ProgressBar) Write(message []byte) (int, error) {
	b.Clear()
	return b.Out.Write(message)
}

// Clear erases the bar.
func (b *ProgressBar) Clear() {
	if b.shown {
		RedrawLine(b.Out, "")
		b.shown = false
	}
}

// PrintableLines removes the characters from a text that could move the cursor or color the screen.
// This is necessary because clients choose the names of keys and members.
func PrintableLines(text string) string {
	lines := strings.Split(text, "\n")
	for i, line := range lines {
		lines[i] = display.ReplaceUnprintable(strings.ReplaceAll(line, "\t", " "))
	}
	return strings.Join(lines, "\n")
}

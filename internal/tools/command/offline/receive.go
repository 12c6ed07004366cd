package offline

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// receiveCommand returns the command "snapshot receive". It takes the place of "kubectl cp", which
// needs tar in the image.
func receiveCommand(p *command.Process) *cobra.Command {
	var inbox snapfile.Inbox
	var form command.Format
	cmd := &cobra.Command{
		Use:   "receive ID",
		Short: "Store a snapshot from standard input in a pod of the Helm chart",
		Long: `Reads a snapshot file from standard input, and stores it on the volume of a pod. ID is the point ID
that "dolmen snapshot verify" prints for the file. The command refuses a file that is truncated, is
damaged or does not match the ID.

The command does not change the member's data. To make the pods restore the snapshot, set the Helm
value restore.point to this ID.`,
		Example: "  kubectl exec -i dolmen-2 -- dolmen snapshot receive file-5c1e09aa.12400.1000000000 < backup.db",
		Args:    command.OneArgument("ID"),
		RunE: func(cmd *cobra.Command, args []string) error {
			point, ok := snapfile.ParsePointID(strings.TrimSpace(args[0]))
			if !ok {
				return fmt.Errorf(`%q is not the point ID of a snapshot file; give the ID that "dolmen snapshot verify" `+
					"prints, and the file as standard input", args[0])
			}
			size, err := inbox.Receive(cmd.Context(), point, cmd.InOrStdin())
			if err != nil {
				return command.Failure(explainUpload(err))
			}

			record := struct {
				File  string `json:"file"`
				Size  int64  `json:"size"`
				Point string `json:"point_id"`
			}{inbox.Path(point), size, point.String()}
			return form.Print(p.Stdout, record,
				fmt.Sprintf("Received and verified %d bytes for restore.point=%s\n", size, point))
		},
	}
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.Flags().StringVar(&inbox.Dir, "volume", filepath.Dir(config.PackagedDataDir),
		"directory that contains the member's data directory")
	must(cmd.MarkFlagDirname("volume"))
	return cmd
}

// explainUpload adds advice to the error of an upload.
func explainUpload(err error) error {
	switch {
	case errors.Is(err, snapfile.ErrEmpty):
		return fmt.Errorf(`%w; give "kubectl exec" the flag -i, and end the command with "< FILE"`, err)
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf(`%w; run this command in a pod, with "kubectl exec -i"`, err)
	case errors.Is(err, etcdfile.ErrDamaged):
		return fmt.Errorf("%w; repeat the command with the whole, uncompressed file", err)
	}
	return err
}

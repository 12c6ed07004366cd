package daemon

import (
	"context"
	"os"
	"slices"
	"strings"

	"github.com/coreos/go-systemd/v22/daemon"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zapgrpc"
	"google.golang.org/grpc/grpclog"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/telemetry"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// serve runs a proxy until it fails or a signal arrives. The proxy logs at level, in the format of
// a member. A signal cancels the context of run. When run has returned, the process ends by the
// signal, as a member does.
func serve(p *command.Process, level string, run func(context.Context, *zap.Logger) error) error {
	cfg := config.Default()
	cfg.Log.Level = level
	command.SurviveClosedOutput()
	lg, err := openLog(p, cfg)
	if err != nil {
		return command.Failure(err)
	}
	defer func() { _ = lg.Close() }() // this log writes to no file, so nothing can be lost
	restoreGlobalLogs := redirectGlobalLogs(cfg, lg.Logger, p.Environ)
	defer restoreGlobalLogs()

	stoppedBy, err := p.RunUntilSignal(context.Background(), func(sig os.Signal) { logSignal(lg.Logger, sig) },
		func(ctx context.Context) error {
			return run(ctx, lg.Logger)
		})

	if stoppedBy == 0 { // no signal has arrived; Failure returns nil if err is nil
		return command.Failure(err)
	}
	if err != nil {
		lg.Warn("did not stop cleanly", zap.Error(err))
	}
	return command.SignalError(stoppedBy)
}

// openLog opens the log with the settings in cfg. The automatic format is readable text if stderr
// is a terminal and no output of the log is a file. Otherwise it is JSON. If the program was
// started under the name etcd, the automatic format is always JSON, as in etcd.
func openLog(p *command.Process, cfg *config.Config) (*telemetry.Logger, error) {
	o, err := cfg.Log.Options(p.Stdout, p.Stderr)
	if err != nil {
		return nil, err
	}
	if cfg.Log.Format == config.FormatAuto {
		o.Console = p.Terminal && cfg.Log.CountFiles() == 0 && p.Name != command.EtcdName
	}
	return telemetry.NewLogger(o)
}

// redirectGlobalLogs sends to lg what libraries write to the global loggers of gRPC, zap and Go's
// package log, so that every line of the process has the same form. undo restores the loggers of
// zap and Go, but not that of gRPC.
//
// With GODEBUG=http2debug, Go's logger is not redirected. etcd prints the HTTP/2 trace in Go's own
// form, and readers of the trace expect that form.
func redirectGlobalLogs(cfg *config.Config, lg *zap.Logger, environ []string) (undo func()) {
	grpcLogger := lg
	// gRPC's lines below the level warn are logged only for debugging.
	if cfg.Log.Level != "debug" {
		grpcLogger = lg.WithOptions(telemetry.AtLeast(zapcore.WarnLevel))
	}
	grpclog.SetLoggerV2(gatewayLogger{zapgrpc.NewLogger(grpcLogger)})

	restoreZap, restoreStd := zap.ReplaceGlobals(lg), func() {}
	tracesHTTP2 := slices.ContainsFunc(environ, func(variable string) bool {
		return strings.HasPrefix(variable, "GODEBUG=") && strings.Contains(variable, "http2debug=")
	})
	if !tracesHTTP2 {
		restoreStd = zap.RedirectStdLog(lg)
	}
	return func() {
		restoreStd()
		restoreZap()
	}
}

// gatewayLogger is gRPC's logger. The JSON gateway's library also writes to it, and reports an
// error whenever a client leaves or sends a malformed request. These lines are only for debugging.
type gatewayLogger struct{ grpclog.LoggerV2 }

// clientFaults are the formats of these lines in grpc-gateway v2, and in the code that it
// generates.
var clientFaults = []string{
	"Failed to start streaming: %v", "Failed to decode request: %v", "Failed to send request: %v",
	"Failed to terminate client stream: %v", "Failed to get header from client: %v",
	"Failed to send response chunk: %v", "Failed to send delimiter chunk: %v", "Failed to write response: %v",
	"Failed to flush response to client: %v", "Failed to notify error to client: %v",
	"Failed to parse Content-Type %s: %v", "HTTP header name %q is not valid as gRPC metadata key; skipping",
	"Value of HTTP header %q contains non-ASCII value (not valid as gRPC metadata): skipping",
}

// Errorf implements grpclog.LoggerV2.
func (l gatewayLogger) Errorf(format string, args ...any) {
	if slices.Contains(clientFaults, format) {
		l.Infof(format, args...)
		return
	}
	l.LoggerV2.Errorf(format, args...)
}

func logSignal(lg *zap.Logger, sig os.Signal) {
	lg.Info("received signal; shutting down", zap.String("signal", sig.String()))
}

// notifyReady tells systemd that the process serves clients. Without systemd it only logs.
func notifyReady(lg *zap.Logger) {
	lg.Info("notifying init daemon")
	if _, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil {
		lg.Error("failed to notify systemd for readiness", zap.Error(err))
		return
	}
	lg.Info("successfully notified init daemon")
}

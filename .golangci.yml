# Rules that no general linter knows (such as the order of folders) are Go tests in internal/testkit/lint.
version: "2"

linters:
  default: standard # errcheck, govet, ineffassign, staticcheck, unused
  enable:
    - bodyclose
    - copyloopvar
    - depguard
    - errorlint
    - gochecknoinits
    - lll
    - misspell
    - nakedret
    - nolintlint
    - unconvert
    - usestdlibvars
    - wastedassign
  settings:
    depguard:
      rules:
        etcd:
          list-mode: lax
          files: ["!$test", "!**/bench/**"] # which compare with it
          allow:
            - go.etcd.io/etcd/server/v3/etcdserver/api
            - go.etcd.io/etcd/server/v3/lease/leasepb
            - go.etcd.io/etcd/server/v3/storage/wal/walpb
          deny:
            - {pkg: go.etcd.io/etcd/server/v3, desc: it is the part of etcd that this project replaces}
        raft:
          list-mode: lax
          files: ["**/internal/**", "!**/internal/{consensus,peers,testkit}/**", "!**/internal/state/confchange/**", "!$test"]
          allow: [go.etcd.io/raft/v3/raftpb]
          deny:
            - {pkg: go.etcd.io/raft/v3, desc: only the raft loop speaks raft}
        engines:
          list-mode: lax
          files: ["**/internal/**", "!**/internal/{engine,testkit}/**", "!$test"]
          allow: [github.com/dolmen-io/dolmen/internal/engine/engines]
          deny:
            - {pkg: github.com/dolmen-io/dolmen/internal/engine/, desc: package engines opens an engine by its name}
            - {pkg: github.com/cockroachdb/pebble, desc: storage engines are behind engine.Engine}
        grpc:
          list-mode: lax
          files: ["**/internal/{snapshots,peers,member,consensus,datadir,backup,wal,state,engine,watch,request}/**", "!$test"]
          deny:
            - {pkg: google.golang.org/grpc, desc: packages below the services do not know how requests arrive}
    errcheck:
      exclude-functions:
        - fmt.Fprint
        - fmt.Fprintf
        - fmt.Fprintln
    lll:
      line-length: 120
      tab-width: 4
    nolintlint:
      require-explanation: true
      require-specific: true
    staticcheck:
      checks: ["all", "-ST1000", "-QF1008"] # internal/testkit/lint checks package comments; naming an embedded field can make a call clearer
  exclusions:
    generated: lax
    rules:
      # A test that cannot clean up fails where it matters.
      - path: (_test\.go|^tests/)
        linters: [errcheck]
      # A long message stays in one piece, so that a search finds it. Tables in comments keep their columns.
      - source: '["`].{70,}|^\s*//\t'
        linters: [lll]

formatters:
  enable: [gofmt]

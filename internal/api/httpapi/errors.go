package httpapi

import (
	"encoding/json"
	"maps"
	"net/http"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

// errorMarshaler is a runtime.Marshaler whose errors have the fields of both etcd 3.7 and etcd 3.5.
// Clients that were written for 3.5, such as Patroni 3.0 and etcd3-py, read only the older fields.
type errorMarshaler struct{ runtime.Marshaler }

// Marshal implements runtime.Marshaler.
func (m errorMarshaler) Marshal(v any) ([]byte, error) {
	switch v := v.(type) {
	case *statuspb.Status:
		return m.marshalStatus(v, map[string]any{"error": v.GetMessage()})
	case map[string]proto.Message: // the last message of a stream that has failed
		if s, isError := v["error"].(*statuspb.Status); isError {
			code := runtime.HTTPStatusFromCode(codes.Code(s.GetCode()))
			text, err := m.marshalStatus(s, map[string]any{
				"grpc_code": s.GetCode(), "http_code": code, "http_status": http.StatusText(code),
			})
			if err != nil {
				return nil, err
			}
			return json.Marshal(map[string]json.RawMessage{"error": text})
		}
	}
	return m.Marshaler.Marshal(v)
}

// marshalStatus returns a status as a JSON object with further fields.
func (m errorMarshaler) marshalStatus(s *statuspb.Status, more map[string]any) ([]byte, error) {
	text, err := m.Marshaler.Marshal(s)
	if err != nil {
		return nil, err
	}
	var fields map[string]any
	if err := json.Unmarshal(text, &fields); err != nil {
		return nil, err
	}
	maps.Copy(fields, more)
	return json.Marshal(fields)
}

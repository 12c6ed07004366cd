package revert

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// deniedError is rpctypes.ErrPermissionDenied with the operations of the denied request.
type deniedError struct {
	error
	operations []clientv3.Op
}

func (e *deniedError) Unwrap() error { return e.error }

// recordDenied adds the operations of a request to its error if the cluster has denied it, for
// FindDeniedKey. It returns other errors unchanged.
func recordDenied(err error, op clientv3.Op) error {
	if !errors.Is(err, rpctypes.ErrPermissionDenied) {
		return err
	}
	if _, operations, _ := op.Txn(); len(operations) > 0 {
		return &deniedError{err, operations}
	}
	return &deniedError{err, []clientv3.Op{op}}
}

// FindDeniedKey returns the first key for which the user lacks a permission, if err says that a
// request of c was denied. Otherwise, or if the search fails, it returns nil. It changes no keys.
func (c *Client) FindDeniedKey(ctx context.Context, err error) []byte {
	var denied *deniedError
	if !errors.As(err, &denied) {
		return nil
	}

	// A member does not name the key, so bisect the operations. It checks the permissions for a
	// transaction even if the condition is false, and then runs none of its operations.
	suspects := denied.operations
	for len(suspects) > 1 {
		half := len(suspects) / 2
		never := clientv3.Compare(clientv3.ModRevision(string(suspects[0].KeyBytes())), "<", 0)
		switch _, err := c.Send(ctx, clientv3.OpTxn([]clientv3.Cmp{never}, suspects[:half], nil)); {
		case err == nil:
			suspects = suspects[half:]
		case errors.Is(err, rpctypes.ErrPermissionDenied):
			suspects = suspects[:half]
		default:
			return nil
		}
	}
	return suspects[0].KeyBytes()
}

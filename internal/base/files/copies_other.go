//go:build !linux

package files

import "errors"

func watchListings([]string) (listings, error) { return nil, errors.ErrUnsupported }

func emptyUnused(string) error { return errors.ErrUnsupported }

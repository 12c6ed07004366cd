package remote

import (
	"context"
	"net/http"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// FetchBackupStatus returns the backup status of the first member that answers, and moves its URL
// to the front of c.URLs. A read replica takes no part in the backup, so a voter is asked instead.
func (c *Client) FetchBackupStatus(ctx context.Context) (s protocol.BackupStatus, err error) {
	err = c.RequestJSON(ctx, http.MethodGet, protocol.BackupStatusPath, nil, &s)
	if err == nil && !s.Enabled && c.leaveReplica(ctx) {
		s = protocol.BackupStatus{}
		err = c.RequestJSON(ctx, http.MethodGet, protocol.BackupStatusPath, nil, &s)
	}
	return s, err
}

// TakeFullBackup has the first member that answers archive a full snapshot. If that is a read
// replica, a voter takes its place.
func (c *Client) TakeFullBackup(ctx context.Context) (full protocol.TakenFull, err error) {
	err = c.RequestJSON(ctx, http.MethodPost, protocol.BackupNowPath, nil, &full)
	if err != nil && c.leaveReplica(ctx) {
		err = c.RequestJSON(ctx, http.MethodPost, protocol.BackupNowPath, nil, &full)
	}
	return full, err
}

// leaveReplica replaces c.URLs by the voters' URLs if the first one is that of a read replica, and
// reports whether it has done so.
func (c *Client) leaveReplica(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, StatusTimeout)
	defer cancel()
	var page protocol.StatusPage
	if len(c.URLs) == 0 || c.GetJSON(ctx, c.URLs[0]+protocol.StatusPath, &page) != nil || !page.IsReplica() {
		return false
	}

	var urls []string
	for _, m := range page.Members {
		if !m.IsLearner && len(m.ClientURLs) > 0 {
			urls = append(urls, c.Access.ChooseURL(m.ClientURLs))
		}
	}
	if len(urls) > 0 {
		c.URLs = urls
	}
	return len(urls) > 0
}

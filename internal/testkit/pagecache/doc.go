// Package pagecache tells tests which parts of a file Linux has in its page cache. It is empty on
// other systems.
package pagecache

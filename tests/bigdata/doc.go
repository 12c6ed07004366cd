// Package bigdata tests a member with more data than memory. By default it writes ten million keys
// with values of one KiB to a member with 4 GiB, and sends requests of all kinds. The process gets
// three quarters of its limit as GOMEMLIMIT and half of it as --memory-budget. The test reads its
// anonymous memory every second, which must stay below the limit.
//
// "make test-bigdata" is the long run; KEYS, LIMIT and ENGINE change it. As one of the
// tests it is short.
package bigdata

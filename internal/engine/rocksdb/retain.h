// A file system that leaves it to Go to remove what RocksDB does not need any more.

#ifndef DOLMEN_ROCKSDB_RETAIN_H
#define DOLMEN_ROCKSDB_RETAIN_H

#include <rocksdb/c.h>

#ifdef __cplusplus
extern "C" {
#endif

typedef struct dolmen_files dolmen_files;

dolmen_files *dolmen_files_new(void);

// dolmen_files_use has a database that is opened with the options use the file system, which must outlive it.
void dolmen_files_use(dolmen_files *files, rocksdb_options_t *options);

// dolmen_files_removed returns the path of a file that RocksDB has removed, oldest first, and forgets it. It returns NULL if there is none.
// The caller frees the path with free.
char *dolmen_files_removed(dolmen_files *files);

// dolmen_files_changed is like dolmen_files_removed for the files that RocksDB has created or
// removed. The path follows a '+' or a '-'.
char *dolmen_files_changed(dolmen_files *files);

void dolmen_files_free(dolmen_files *files);

#ifdef __cplusplus
}
#endif

#endif

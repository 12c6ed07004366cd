//go:build rocksdb

#include "retain.h"

#include <cerrno>
#include <cstring>
#include <deque>
#include <memory>
#include <mutex>
#include <string>

#include <rocksdb/env.h>
#include <rocksdb/file_system.h>
#include <rocksdb/options.h>

// The struct that c.h declares, as db/c.cc defines it.
struct rocksdb_options_t {
	rocksdb::Options rep;
};

namespace {

bool IsTable(const std::string &path) { return path.size() > 4 && path.compare(path.size() - 4, 4, ".sst") == 0; }

bool HasPrefix(const std::string &path, const char *prefix) {
	return path.substr(path.rfind('/') + 1).rfind(prefix, 0) == 0;
}

// QuotaAsSpace gives an exceeded disk quota the status of a full disk. RocksDB retries a compaction
// after that status, but stops after any other. A status has the error number only as text.
rocksdb::IOStatus QuotaAsSpace(rocksdb::IOStatus status) {
	if (!status.IsIOError() || status.getState() == nullptr || !strstr(status.getState(), strerror(EDQUOT))) {
		return status;
	}
	rocksdb::IOStatus full = rocksdb::IOStatus::NoSpace(status.getState());
	full.SetRetryable(true); // as for ENOSPC
	return full;
}

// Table applies QuotaAsSpace to the calls that need space. NFS may report a lack of it late.
class Table : public rocksdb::FSWritableFileOwnerWrapper {
	using Base = rocksdb::FSWritableFileOwnerWrapper;
	using Options = const rocksdb::IOOptions &;
	using Debug = rocksdb::IODebugContext *;

public:
	using Base::Base;

	rocksdb::IOStatus Append(const rocksdb::Slice &data, Options o, Debug d) override {
		return QuotaAsSpace(Base::Append(data, o, d));
	}
	rocksdb::IOStatus Append(const rocksdb::Slice &data, Options o, const rocksdb::DataVerificationInfo &info,
	                         Debug d) override {
		return QuotaAsSpace(Base::Append(data, o, info, d));
	}
	rocksdb::IOStatus RangeSync(uint64_t offset, uint64_t bytes, Options o, Debug d) override {
		return QuotaAsSpace(Base::RangeSync(offset, bytes, o, d));
	}
	rocksdb::IOStatus Sync(Options o, Debug d) override { return QuotaAsSpace(Base::Sync(o, d)); }
	rocksdb::IOStatus Close(Options o, Debug d) override { return QuotaAsSpace(Base::Close(o, d)); }
};

// Files keeps tables, manifests and options. RocksDB uses their names once, and removes what is left when it opens the directory again.
class Files : public rocksdb::FileSystemWrapper {
public:
	explicit Files(const std::shared_ptr<rocksdb::FileSystem> &base) : rocksdb::FileSystemWrapper(base) {}

	const char *Name() const override { return "dolmen"; }

	rocksdb::IOStatus NewWritableFile(const std::string &path, const rocksdb::FileOptions &options,
	                                  std::unique_ptr<rocksdb::FSWritableFile> *file,
	                                  rocksdb::IODebugContext *debug) override {
		rocksdb::IOStatus status = FileSystemWrapper::NewWritableFile(path, options, file, debug);
		if (!status.ok()) {
			return QuotaAsSpace(status);
		}
		if (IsTable(path)) {
			*file = std::make_unique<Table>(std::move(*file));
		}
		if (IsTable(path) || HasPrefix(path, "MANIFEST-")) {
			std::lock_guard<std::mutex> lock(mutex_);
			changed_.push_back("+" + path);
		}
		return status;
	}

	rocksdb::IOStatus DeleteFile(const std::string &path, const rocksdb::IOOptions &options,
	                             rocksdb::IODebugContext *debug) override {
		if (!IsTable(path) && !HasPrefix(path, "MANIFEST-") && !HasPrefix(path, "OPTIONS-")) {
			return FileSystemWrapper::DeleteFile(path, options, debug);
		}
		std::lock_guard<std::mutex> lock(mutex_);
		changed_.push_back("-" + path);
		removed_.push_back(path);
		return rocksdb::IOStatus::OK();
	}

	char *Removed() { return Pop(removed_); }
	char *Changed() { return Pop(changed_); }

private:
	char *Pop(std::deque<std::string> &queue) {
		std::lock_guard<std::mutex> lock(mutex_);
		if (queue.empty()) {
			return nullptr;
		}
		char *path = strdup(queue.front().c_str());
		queue.pop_front();
		return path;
	}

	std::mutex mutex_;
	std::deque<std::string> removed_, changed_;
};

} // namespace

struct dolmen_files {
	std::shared_ptr<Files> files;
	std::unique_ptr<rocksdb::Env> env;
};

dolmen_files *dolmen_files_new(void) {
	auto *f = new dolmen_files;
	f->files = std::make_shared<Files>(rocksdb::FileSystem::Default());
	f->env = rocksdb::NewCompositeEnv(f->files);
	return f;
}

void dolmen_files_use(dolmen_files *files, rocksdb_options_t *options) { options->rep.env = files->env.get(); }

char *dolmen_files_removed(dolmen_files *files) { return files->files->Removed(); }

char *dolmen_files_changed(dolmen_files *files) { return files->files->Changed(); }

void dolmen_files_free(dolmen_files *files) { delete files; }

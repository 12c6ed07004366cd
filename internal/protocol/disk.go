package protocol

// The faults of a disk, other than too few free bytes, that count like a full disk. They are labels
// of the metric dolmen_disk_fault, and keys of problems.
const (
	FilesGone  = "files-gone"
	Unwritable = "unwritable"
	FewInodes  = "few-inodes"
)

// DiskFaults returns all these faults.
func DiskFaults() []string { return []string{FilesGone, Unwritable, FewInodes} }

// The keys of the problems of a disk with too few free bytes.
const (
	DiskFull = "disk-full"
	DiskLow  = "disk-low"
)

// DescribeDisk returns the sentence for one of DiskFaults, DiskFull or DiskLow at a member. Members
// put it into their errors, and "dolmen status" reports it.
func DescribeDisk(key, member string) string {
	switch key {
	case FilesGone:
		return "the files of " + member + " were deleted or replaced"
	case Unwritable:
		return member + " cannot create files in its data directory"
	case FewInodes:
		return "the disk of " + member + " has few inodes left"
	case DiskFull:
		return "the disk of " + member + " is full"
	}
	return "the disk of " + member + " is nearly full"
}

package kubernetes

import (
	"fmt"
	"math/big"
	"net/netip"
	"strconv"
)

// allocation is a node port or a cluster IP, which only one Service may have.
type allocation struct {
	port    int // 0 for an address
	address netip.Addr
}

func (a allocation) String() string {
	if a.port != 0 {
		return strconv.Itoa(a.port)
	}
	return a.address.String()
}

// addressObject returns the name of the IPAddress object. For a port, no such object exists.
func (a allocation) addressObject() objectName {
	return objectName{resource: addresses, name: a.String()}
}

func (a allocation) takenReason() Reason {
	if a.port != 0 {
		return PortTaken
	}
	return AddressTaken
}

// bitmapNames are the objects in the folder ranges.
var bitmapNames = []string{"servicenodeports", "serviceips", "secondaryserviceips"}

// maxBits is the size of the largest bitmap that the API server accepts.
const maxBits = 1 << 20

// bitmap is a RangeAllocation, in which the API server records the ports or addresses in use.
type bitmap struct {
	Range string // "30000-32767" or "10.96.0.0/12"
	Data  []byte // one big-endian number
}

// findBit returns the bit for a port or an address. ok is false if it is outside the range.
func (b bitmap) findBit(a allocation) (bit int, ok bool) {
	if a.port != 0 {
		var first, last int
		_, err := fmt.Sscanf(b.Range, "%d-%d", &first, &last)
		return a.port - first, err == nil && 0 <= first && first <= a.port && a.port <= min(last, maxBits)
	}

	network, err := netip.ParsePrefix(b.Range)
	if err != nil || !network.Contains(a.address) {
		return 0, false
	}
	// Bit 0 is the address after that of the network.
	offset := new(big.Int).SetBytes(a.address.AsSlice())
	offset.Sub(offset, new(big.Int).SetBytes(network.Masked().Addr().AsSlice()))
	return int(offset.Int64()) - 1, offset.Sign() > 0 && offset.Cmp(big.NewInt(maxBits)) <= 0
}

func (b bitmap) isSet(bit int) bool { return new(big.Int).SetBytes(b.Data).Bit(bit) == 1 }

// Reservation sets one bit in a bitmap. All Services share the bitmap, so the writer reads it just
// before its transaction, and replaces it by compare-and-swap, as the API server does.
type Reservation struct {
	Key        string
	allocation allocation
}

// Apply returns the value of r.Key with the bit set. ok is false if the bit is no longer free.
func (r Reservation) Apply(value []byte) (merged []byte, ok bool) {
	b, _ := readFields[bitmap](value)
	bit, ok := b.findBit(r.allocation)
	if !ok || b.isSet(bit) {
		return nil, false
	}

	bits := new(big.Int).SetBytes(b.Data)
	merged, err := editObject(value, setField(bits.SetBit(bits, bit, 1).Bytes(), "data"))
	return merged, err == nil
}

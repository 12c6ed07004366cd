package membership

import "time"

// distanceNoise exceeds the differences between round trips on one network, also between busy
// machines.
const distanceNoise = 5 * time.Millisecond

// IsClearlyNearer reports whether a round trip is so much shorter than another one that it should
// decide which member leads.
func IsClearlyNearer(roundTrip, other time.Duration) bool { return 2*roundTrip+distanceNoise < other }

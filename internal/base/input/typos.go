package input

// EditDistance returns the number of bytes that must be inserted, deleted or replaced to turn a
// into b (Levenshtein distance).
func EditDistance(a, b string) int {
	// row has the distances between the part of a so far and each beginning of b.
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}

	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			replaced := diagonal
			if a[i] != b[j] {
				replaced++
			}
			diagonal, row[j+1] = row[j+1], min(replaced, row[j]+1, row[j+1]+1)
		}
	}
	return row[len(b)]
}

// A check that prints a file, and exits with the code in its first argument.
package main

import (
	"fmt"
	"os"
	"strconv"
)

func main() {
	text, _ := os.ReadFile(os.Args[2])
	fmt.Printf("read %s | bytes=%d\n", text, len(text))
	code, _ := strconv.Atoi(os.Args[1])
	os.Exit(code)
}

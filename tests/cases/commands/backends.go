// A renderer that lists the instances of the query "web". It fails unless the query "mode" finds its key.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
)

func main() {
	var input struct {
		Queries struct {
			Mode *string
			Web  []struct {
				Address string
				Port    int
			}
		}
	}
	if err := json.NewDecoder(os.Stdin).Decode(&input); err != nil {
		log.Fatal(err)
	}
	for _, instance := range input.Queries.Web {
		fmt.Printf("server %s:%d\n", instance.Address, instance.Port)
	}
	if input.Queries.Mode == nil {
		log.Fatal("the mode is missing")
	}
	fmt.Println("mode", *input.Queries.Mode)
}

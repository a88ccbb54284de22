// A health check: requests a URL, and passes if the status is 200.
package main

import (
	"encoding/json"
	"fmt"
	"time"
)

var description = Description{
	Name:    "{{name}}",
	Version: "0.1.0",
	Summary: "Requests a URL, and passes if the status is 200.",
	ConfigSchema: `{"type": "object", "required": ["url"], "additionalProperties": false,
		"properties": {"url": {"type": "string"}}}`,
	WantsURLs: []string{"the URL to check"},
}

// run checks once. An error or a panic makes the check critical.
func run(configJSON []byte) (Outcome, error) {
	var config struct{ URL string }
	if err := json.Unmarshal(configJSON, &config); err != nil {
		return Outcome{}, err
	}
	response, err := Send(Request{Method: "GET", URL: config.URL, Timeout: 5 * time.Second})
	if err != nil {
		return Outcome{}, err
	}
	outcome := Outcome{
		Status:  Critical,
		Output:  fmt.Sprintf("%s answered with status %d", config.URL, response.Status),
		Metrics: []Metric{{Name: "response_bytes", Value: float64(len(response.Body))}},
	}
	if response.Status == 200 {
		outcome.Status = Passing
	}
	return outcome, nil
}

# Tests for `lictor plugin test`. Each one declares the gateway's response and the expected result.

test "a device in the gateway's list is found" {
  config = { url = "http://gateway.example/devices" }
  http {
    url  = "http://gateway.example/devices"
    body = "[{\"id\": \"printer\", \"address\": \"192.0.2.7\", \"port\": 9100}]"
  }
  expect {
    status = "passing"
    output = "\"ID\":\"printer\""
  }
}

test "an error of the gateway fails the run" {
  config = { url = "http://gateway.example/devices" }
  http {
    url    = "http://gateway.example/devices"
    status = 503
  }
  expect {
    status = "critical"
    output = "answered with status 503"
  }
}

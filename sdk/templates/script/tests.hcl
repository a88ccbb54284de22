# Tests for `lictor plugin test`. Each one declares the device's responses and the expected result.

test "a cold freezer passes" {
  config = { url = "http://freezer.example/status" }
  http {
    url  = "http://freezer.example/status"
    body = "{\"celsius\": -21, \"door_open\": false}"
  }
  expect {
    status  = "passing"
    metrics = { celsius = -21 }
  }
}

test "a warm freezer is critical" {
  config = { url = "http://freezer.example/status" }
  http {
    url  = "http://freezer.example/status"
    body = "{\"celsius\": -5, \"door_open\": true}"
  }
  expect {
    status = "critical"
    output = "the door is open"
  }
}

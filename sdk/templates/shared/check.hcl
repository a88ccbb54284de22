# Tests for `lictor plugin test`. Each one declares the device's responses and the expected result.

test "the check passes when the device answers with 200" {
  config = { url = "http://device.example/health" }
  http {
    url  = "http://device.example/health"
    body = "fine"
  }
  expect {
    status  = "passing"
    metrics = { response_bytes = 4 }
  }
}

test "the check is critical when the device reports an error" {
  config = { url = "http://device.example/health" }
  http {
    url    = "http://device.example/health"
    status = 503
  }
  expect {
    status = "critical"
    output = "answered with status 503"
  }
}

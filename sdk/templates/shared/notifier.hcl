# Tests for `lictor plugin test`. Each one sends a sample notification, and declares the receiver's response.

test "a notification is posted as text" {
  config = { url = "https://pager.example/alerts" }
  http {
    url     = "https://pager.example/alerts"
    method  = "POST"
    request = "TEST: "
  }
  expect { status = "passing" }
}

test "an error of the receiver fails the delivery" {
  config = { url = "https://pager.example/alerts" }
  http {
    url    = "https://pager.example/alerts"
    status = 503
  }
  expect {
    status = "critical"
    output = "HTTP status 503"
  }
}

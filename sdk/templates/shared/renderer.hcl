# Tests for `lictor plugin test`. Each one declares the catalog and the expected result.

test "the address of a healthy instance is listed" {
  config = { service = "web" }
  instance {
    service = "web"
    address = "10.0.0.1"
    port    = 80
  }
  expect {
    status = "passing"
    output = "10.0.0.1:80\n"
  }
}

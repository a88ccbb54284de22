# Tests for `lictor plugin test`. Each one declares the devices' responses and the expected result.

test "a device that replies is found" {
  config = { addresses = ["printer.example:9999"] }
  udp {
    address  = "printer.example:9999"
    request  = "hello"
    response = "here"
  }
  expect {
    status = "passing"
    output = "\"ID\":\"printer.example:9999\""
  }
}

# Runs the check on every node. Add `nodes = { name = "..." }` to the check to select some.
assignment "{{name}}" {
  datacenters = { name = "*" }

  plugin "script" {
    bundled = true
    allow { urls = ["http://127.0.0.1:9999/"] }
  }
  check {
    name     = "{{name}}"
    plugin   = "script"
    source   = "check.js"
    interval = "30s"
    config   = { url = "http://127.0.0.1:9999/status" }
  }
}

data_dir = "/var/lib/lictor"
bind_addr = "127.0.0.1"
plugin "mdns" { path = "/etc/lictor/plugins/mdns.wasm" }
discover "lan" {
  plugin = "mdns"
  config = { services = [{ type = "_ipp._tcp" }] }
  grace_period = "10m"
  allow { services = ["ipp", "cam-*"] addresses = ["10.0.0.0/8", "fd00::7", "*.plant.test"] }
  check { http = "http://${address}:${port}/" interval = "10s" }
}

# Three servers and a client on one host. Load the image first:
#   docker load -i dist/lictor-0.12.0-image-amd64.tar
#   docker compose -f cross/compose.yaml up -d
#   curl -s 127.0.0.1:8500/v1/catalog/nodes
# Arguments and variables are those of Consul's image. `limits.memory` is below `mem_limit`: the agent turns requests away before the
# kernel kills it.
x-server: &server
  image: lictor:0.12.0
  restart: unless-stopped
  command: agent -server -bootstrap-expect=3 -retry-join=server1 -retry-join=server2 -retry-join=server3 -hcl='limits { memory = "224MiB" }'
  environment:
    CONSUL_BIND_INTERFACE: eth0
  mem_limit: 256m

services:
  server1:
    <<: *server
    hostname: server1
    volumes: [server1:/consul/data]
  server2:
    <<: *server
    hostname: server2
    volumes: [server2:/consul/data]
  server3:
    <<: *server
    hostname: server3
    volumes: [server3:/consul/data]
  client:
    image: lictor:0.12.0
    restart: unless-stopped
    hostname: client
    command: agent -client=0.0.0.0 -retry-join=server1 -retry-join=server2 -retry-join=server3 -hcl='limits { memory = "56MiB" }'
    environment:
      CONSUL_BIND_INTERFACE: eth0
      CONSUL_LOCAL_CONFIG: '{"leave_on_terminate": true}'
    # DNS over both: an answer that does not fit a datagram is asked for again over TCP.
    ports: ["127.0.0.1:8500:8500", "127.0.0.1:8600:8600/tcp", "127.0.0.1:8600:8600/udp"]
    mem_limit: 64m
    volumes: [client:/consul/data]

volumes:
  server1: {}
  server2: {}
  server3: {}
  client: {}

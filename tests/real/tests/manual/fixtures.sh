# shellcheck shell=bash
# Runs before the examples of each page. The functions set up what a page tells its reader to have already.

exec 2>&1
trap 'echo "failed: $BASH_COMMAND"' ERR
ip link set dev lo up

# The agent is not a job of this shell, as if it ran in another terminal.
running_agent() {
  lictor agent "$@" >fixture.log &
  disown
  until grep -qs 'Synced node info' fixture.log; do sleep 0.1; done
}

# The README's first command starts the binary under test, and the README must put that binary on the PATH itself.
prebuilt_checkout() {
  # On a busy machine, compiling the `script` plugin takes longer than the README waits.
  plugin_directory=$PWD/target/precompiled
  # shellcheck disable=SC2317,SC2329 # The README calls it.
  cargo() {
    [ "${*:1:5}" = 'run --profile trial -- agent' ]
    running_agent "${@:6}"
    PATH=${PATH#*:}
    unset -f cargo
  }
}

# Lets the agent and the commands find the plugins of the checkout, as if a package had installed them.
bundled_plugins() {
  plugin_directory=$PWD/target/plugins/wasm32-wasip2/release
  # shellcheck disable=SC2317,SC2329 # The page calls it.
  lictor() {
    case "$1 $2" in
      # An agent runs in the background. It replaces that subshell, so that `kill` reaches it.
      'agent '*) exec lictor "$@" -hcl="plugin_dir = \"$plugin_directory\"" ;;
      'plugin run' | 'fleet validate' | 'fleet apply') command lictor "$1" "$2" -plugin-dir="$plugin_directory" "${@:3}" ;;
      *) command lictor "$@" ;;
    esac
  }
}

# Writes `ups.js` with the command in the guide.
ups_script() {
  sed -n '/^cat > ups.js/,/^END/p' "$MANUAL/guide/checks.md" | bash
}

agent_with_acls() {
  lictor agent -dev -hcl='acl { enabled = true, default_policy = "deny" }' >fixture.log &
  until curl -s localhost:8500/v1/status/leader | grep -q 8300; do sleep 0.1; done
}

stopped_server() {
  export DATA_DIR=$PWD/data
  lictor agent -server -bootstrap -bind=127.0.0.1 -data-dir="$DATA_DIR" >fixture.log &
  until lictor kv put key value; do sleep 0.1; done
  kill $!
  wait
}

consul() {
  CONSUL_HTTP_ADDR=127.0.0.2:8500 "$REAL_CONSUL" "$@"
}

running_consul() {
  consul agent -dev -node=old -bind=127.0.0.2 -client=127.0.0.2 -hcl='disable_update_check = true' >consul.log &
  until consul kv put key value; do sleep 0.1; done
}

# A server, and on this host a client agent with its default ports. Consul runs `lictor` from the PATH, so a wrapper
# adds what an installed release and an idle machine would make unnecessary.
consul_cluster() {
  local quiet='disable_update_check = true'
  mkdir consul.d bin
  cat >bin/lictor <<END
#!/bin/sh
exec $(type -P lictor) "\$@" -plugin-dir="$plugin_directory" -cpu=20s
END
  chmod +x bin/lictor
  "$REAL_CONSUL" agent -dev -node=server -bind=127.0.0.2 -client=127.0.0.2 -hcl="$quiet" >consul-server.log &
  disown
  PATH=$PWD/bin:$PATH "$REAL_CONSUL" agent -node=host -bind=127.0.0.1 -retry-join=127.0.0.2 -retry-interval=1s \
    -data-dir=consul-data -config-dir=consul.d -enable-local-script-checks -hcl="$quiet" >consul.log &
  disown
  export CONSUL_CONFIG_DIR=$PWD/consul.d
  # shellcheck disable=SC2317,SC2329 # The page calls it.
  consul() { "$REAL_CONSUL" "$@"; }
  until consul kv put key value; do sleep 0.1; done
}

base64url() {
  base64 -w0 | tr '+/' '-_' | tr -d =
}

signed_jwt() {
  local header claims signature
  openssl genrsa -out issuer.key 2048
  openssl rsa -in issuer.key -pubout -out issuer.pem
  header=$(printf '{"alg":"RS256"}' | base64url)
  claims=$(printf '{"aud":"lictor","app":"web","iat":%d,"exp":%d}' "$EPOCHSECONDS" $((EPOCHSECONDS + 3600)) | base64url)
  signature=$(printf %s "$header.$claims" | openssl dgst -sha256 -sign issuer.key | base64url)
  printf %s "$header.$claims.$signature" >jwt
}

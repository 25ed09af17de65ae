#!/bin/bash
# Measures a deployed site against nginx, and each COMPONENT against the same engine without Opus.
#
#   cargo build --release -p opus-node -p opus-apphost --bins --example bare
#   tools/bench/hosting.sh target/release [COMPONENT.wasm ...]
#
# Needs Linux, two cores, nginx, wrk, h2load, openssl, curl and iproute2.
# docs/guides/components.md builds components.
# All servers share core 0, and wrk has core 1. Each rate is the best of ROUNDS alternating runs.
set -euo pipefail
# A network of its own keeps the fixed ports free and the gateway private.
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare -rn "$0" "$@"
ip link set lo up
bin=$(realpath "${1:?usage: $0 DIRECTORY_OF_PROGRAMS [COMPONENT.wasm ...]}")
dir=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$dir"' EXIT
export HOME=$dir PATH=$PATH:/usr/sbin

opus() { "$bin/opus-node" --socket "$dir/socket" "$@"; }
get() {
  curl -fsS --noproxy '*' -m 30 -o /dev/null -H 'Host: bench.test' \
    "http://127.0.0.1:$1/index.html" "${@:2}"
}
wait_for() {
  for _ in {1..600}; do "$@" &>/dev/null && return; sleep 0.5; done
  "$@"
}

rate() { # PORT
  taskset -c 1 wrk -t1 -c16 -d3s -H 'Host: bench.test' "http://127.0.0.1:$1/index.html" >"$dir/wrk"
  if grep -E 'Non-2xx|Socket errors' "$dir/wrk" >&2; then return 1; fi
  awk '/^Requests.sec/ { print int($2) }' "$dir/wrk"
}

replica_port() { grep -oP 'listening on port \K\d+' "$dir/log" | tail -n 1; }

# Prints the requests per second of the server's processor time. Over TLS, the client can be the
# slower one, and the plain rates would then be equal.
tls_rate() { # PID URL OPTIONS_OF_H2LOAD...
  local before
  before=$(ticks "$1")
  taskset -c 1 h2load -c16 --tls13-ciphers TLS_AES_128_GCM_SHA256 "${@:2}" >"$dir/h2load"
  grep -q ' 0 failed' "$dir/h2load" || { cat "$dir/h2load" >&2; return 1; }
  awk -v ticks=$(($(ticks "$1") - before)) -v hz="$(getconf CLK_TCK)" \
    '/^status codes/ { print int($3 * hz / ticks) }' "$dir/h2load"
}
ticks() { awk '{ print $14 + $15 }' "/proc/$1/stat"; }

compare_tls() { # FILE OPTIONS_OF_H2LOAD...
  local best=(0 0) now
  for _ in $(seq "${ROUNDS:-3}"); do
    for side in 0 1; do
      now=$(tls_rate "${servers[side]}" "https://127.0.0.1:$((8443 + side))/$1" "${@:2}")
      best[side]=$((now > best[side] ? now : best[side]))
    done
  done
  echo "${best[*]}" | awk -v name="$*" '{
    printf "TLS, %s: nginx %d/s, gateway %d/s (%.2f)\n", name, $1, $2, $2 / $1 }'
}

compare() { # PATH PORT_OF_THE_BASELINE
  local name=app$2 gateway=$(($2 + 1000)) best=(0 0 0) cold ports now
  opus deploy "$1" --name "$name" --key "$dir/owner.key" >/dev/null
  opus gateway add "$name" "http://bench.test:$gateway" >/dev/null
  wait_for get "$2"
  cold=$(get "$gateway" -w '%{time_total}')
  ports=("$2" "$(replica_port)" "$gateway")
  for _ in $(seq "${ROUNDS:-3}"); do
    for side in 0 1 2; do
      now=$(rate "${ports[side]}")
      best[side]=$((now > best[side] ? now : best[side]))
    done
  done
  echo "${best[*]} $cold" | awk -v name="${1##*/}" '{
    printf "%s: baseline %d/s, replica %d/s (%.2f), gateway %d/s (%.2f), cold start %.2f s\n",
      name, $1, $2, $2 / $1, $3, $3 / $1, $4 }'
}

mkdir "$dir/site"
head -c 750 /dev/urandom | base64 >"$dir/site/index.html"
head -c 24000000 /dev/urandom >"$dir/site/large"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench \
  -addext subjectAltName=IP:127.0.0.1 -keyout "$dir/key" -out "$dir/cert" 2>/dev/null
cat >"$dir/nginx.conf" <<END
daemon off; master_process off; user root; pid pid;
events {}
http {
  access_log off; sendfile on; tcp_nopush on; keepalive_requests 1000000;
  $(printf '%s_temp_path temp; ' client_body proxy fastcgi uwsgi scgi)
  ssl_certificate cert; ssl_certificate_key key; ssl_protocols TLSv1.3;
  server { listen 127.0.0.1:8000; listen 127.0.0.1:8443 ssl http2; root site; }
}
END
taskset -c 0 nginx -p "$dir" -c nginx.conf -e stderr &
servers=($!)
taskset -c 0 "$bin/opus-node" run --data-dir "$dir/node" --socket "$dir/socket" \
  --listen /ip4/127.0.0.1/tcp/0 --no-mdns 2>"$dir/log" &
servers+=($!)
wait_for opus status
port=8000
compare "$dir/site" $port
opus gateway add app$port https://127.0.0.1:8444 --cert "$dir/cert" --cert-key "$dir/key" >/dev/null
compare_tls index.html -n100000 --h1
compare_tls index.html -n100000 -m10
compare_tls large -n64 --h1
compare_tls large -n64
for component in "${@:2}"; do
  port=$((port + 1))
  taskset -c 0 "$bin/examples/bare" "$component" "127.0.0.1:$port" &
  compare "$component" $port
done

#!/bin/bash
# Requests a second at a gateway with and without a login, for a mirrored site and a shared server.
#
#   tools/bench/login.sh target/release      # needs wrk, nginx, curl, iproute2 and two cores
#
# The node has core 0, and wrk has core 1. Each rate is the best of ROUNDS alternating runs.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare -rn "$0" "$@"
ip link set lo up
bin=$(realpath "${1:?usage: $0 DIRECTORY_OF_PROGRAMS}")
dir=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$dir"' EXIT
export HOME=$dir PATH=$PATH:/usr/sbin OPUS_SHARE_TO=members
unset XDG_CONFIG_HOME

opus() { "$bin/opus-node" --socket "$dir/socket" "$@"; }
get() { curl -fsS --noproxy '*' -m 30 "$@"; }
wait_for() {
  for _ in {1..120}; do "$@" &>/dev/null && return; sleep 0.5; done
  "$@"
}
rate() { # PORT COOKIE
  taskset -c 1 wrk -t1 -c16 -d"${SECONDS_EACH:-3}s" -H 'Host: localhost' -H "Cookie: $2" \
    "http://127.0.0.1:$1/index.html" >"$dir/wrk"
  if grep -E 'Non-2xx|Socket errors' "$dir/wrk" >&2; then return 1; fi
  awk '/^Requests.sec/ { print int($2) }' "$dir/wrk"
}

compare() { # SERVICE PORT
  local url=http://localhost:$(($2 + 1)) best=(0 0) cookies link now
  opus gateway add "$1" "http://localhost:$2" --public >/dev/null
  opus gateway add "$1" "$url" --login >/dev/null
  link=$(opus gateway invite "$url" --label bench 2>/dev/null)
  cookies=(a=1 "$(get -X POST -D - -o /dev/null "$link" | grep -oiP 'set-cookie: \K[^;]+')")
  wait_for get -b "${cookies[1]}" "$url/index.html"
  for _ in $(seq "${ROUNDS:-5}"); do
    for side in 0 1; do
      now=$(rate $(($2 + side)) "${cookies[side]}")
      best[side]=$((now > best[side] ? now : best[side]))
    done
  done
  echo "$1 ${best[*]}" |
    awk '{ printf "%s: public %d/s, login %d/s (%.2f)\n", $1, $2, $3, $3 / $2 }'
}

mkdir "$dir/site"
head -c 750 /dev/urandom | base64 >"$dir/site/index.html"
cat >"$dir/nginx.conf" <<END
daemon off; master_process off; user root; pid pid;
events {}
http {
  access_log off; keepalive_requests 1000000;
  $(printf '%s_temp_path temp; ' client_body proxy fastcgi uwsgi scgi)
  server { listen 127.0.0.1:7000; root site; }
}
END
taskset -c 1 nginx -p "$dir" -c nginx.conf -e stderr &
taskset -c 0 "$bin/opus-node" create --data-dir "$dir/node" --socket "$dir/socket" \
  --listen /ip4/127.0.0.1/tcp/0 --no-mdns --no-upnp &>"$dir/log" &
wait_for opus status
opus deploy "$dir/site" --name site --copies 0 &>/dev/null
opus share 7000 --name server --keep &>/dev/null
compare site 8000
compare server 8010

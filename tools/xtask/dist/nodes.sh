# shellcheck shell=bash
# Shared by `check`, `from-source` and `speed`: runs nodes in namespaces that end with the script.
set -Eeuo pipefail
trap 'echo "error: failed in ${FUNCNAME[*]:-the script}: $BASH_COMMAND" >&2' ERR
here=$(dirname "$(realpath "$0")")
root=$(realpath "$here/../../..")
flags=(--listen /ip4/127.0.0.1/tcp/0 --no-mdns --set upnp=false)

fail() {
  echo "error: $*" >&2
  exit 1
}

need() { # program, its Debian package
  command -v "$1" >/dev/null || fail "$1 is missing; run \`apt install ${2:-$1}\`"
}

need_assembler() {
  python3 -c 'import wasmtime' || fail "run \`pip install -r $here/requirements.txt\`"
}

readme_line() { grep -m 1 "^$1" "$root/README.md"; }

# Runs the script again in a temporary directory, with loopback as its only network.
isolate() { # the script's arguments
  if [ -n "${ISOLATED_IN:-}" ]; then
    ip link set lo up
    cd "$ISOLATED_IN"
    return
  fi
  need ip iproute2
  local dir code=0
  dir=$(mktemp -d)
  env -i PATH="$PATH" ISOLATED_IN="$dir" timeout --foreground --signal=KILL 30m \
    unshare --net --pid --mount-proc --kill-child "$0" "$@" || code=$?
  [ "$code" = 0 ] || find "$dir" -maxdepth 1 -name '*.log' -exec tail -vn 8 {} + >&2
  rm -rf --one-file-system "$dir"
  exit "$code"
}

await() { # a command that must succeed within a minute
  local end=$((SECONDS + 60))
  until "$@" >await.log 2>&1; do
    ((SECONDS < end)) || fail "no success within 60 s: $*"
    sleep 0.2
  done
}

at() { # a node's home, command
  mkdir -p "$1"
  HOME="$PWD/$1" "${@:2}"
}

deploy_stream() { # name, command of a node
  printf 'name = "%s"\nkind = "multicast"\nversion = 1\n[sla]\nreliability = 1.0\n' "$1" >spec.toml
  [ -e owner.key ] || "${@:2}" id new --out owner.key
  "${@:2}" app sign spec.toml --key owner.key --out "$1.app"
  "${@:2}" app deploy "$1.app"
} >>commands.log 2>&1

first() { at first opus-node "$@"; }
serves() { curl -fsm 5 "$1" | grep hello; }

hosts() { # name, content, port
  first deploy "$2" --name "$1" >>commands.log 2>&1
  first gateway add "$1" "http://127.0.0.1:$3" >>commands.log 2>&1
  await serves "http://127.0.0.1:$3/"
  echo "ok  hosts a $1"
}

hosts_site_and_component() {
  mkdir public
  echo hello >public/index.html
  hosts site public 8001
  python3 -c 'import sys, wasmtime; sys.stdout.buffer.write(wasmtime.wat2wasm(sys.stdin.read()))' \
    <"$root/node/apphost/tests/guest.wat" >guest.wasm
  hosts component guest.wasm 8002
}

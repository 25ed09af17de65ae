# Runs the examples of the README on two machines: `a` is this network namespace, and `b` a new one.
# The file `examples` has their text. This script adds the reader's part, and checks the results.
set -eu
trap '[ $? = 0 ] || tail -n 20 ./*.log' EXIT
CODE=''

# on MACHINE COMMAND
on() {
  local enter=()
  [ "$1" = a ] || enter=(nsenter -t "$holder" -n)
  "${enter[@]}" env -i HOME="$PWD/$1" PATH="$(dirname "$NODE_PROGRAM"):$PATH" bash -c "$2"
}

# example MACHINE START: runs the first example that begins so, and records it in `ran`.
example() {
  local line
  line=$(grep -m 1 "^\(sudo \)\?$2" examples) || { echo "the README lacks: $2" >&2; return 1; }
  echo "$line" >>ran
  # As the README says for a machine without systemd. `closed::service` tests the service.
  line=${line#sudo } && line=${line% --service}
  line=${line//CODE/$CODE}
  on "$1" "$line"
}

# shows PATTERN COMMAND...: repeats the command until it succeeds with such output.
shows() {
  local end=$((SECONDS + PATIENCE_S))
  until "${@:2}" >last.log 2>&1 && grep -qa "$1" last.log; do
    [ $SECONDS -lt $end ] || { echo "no '$1' from: ${*:2}"; return 1; }
    sleep 0.2
  done
}

mkdir a b public hls
echo 'hello, reader' >public/index.html
unshare -n sh -c 'echo made; exec sleep infinity' >holder.log &
holder=$!
shows made cat holder.log
ip link add left type veth peer name right netns $holder
on a 'ip addr add 192.168.7.1/24 dev left && ip link set left up && ip link set lo up'
on b 'ip addr add 192.168.7.2/24 dev right && ip link set right up && ip link set lo up'
ffmpeg -v error -re -f lavfi -i testsrc2=size=64x64:rate=10 -b:v 50k -g 10 -hls_time 1 \
  -master_pl_name master.m3u8 hls/low.m3u8 >encoder.log 2>&1 &

example a 'opus-node create' >a.log 2>&1 &
shows 192.168.7.1 on a 'opus-node status --all'
CODE=$(example a 'opus-node invite')
example b 'opus-node join' >b.log 2>&1 &
joined=$!
shows ' 1 peer' example b 'opus-node status'
shows '<html' on b "curl -fsS $(grep -o 'http://127[^ ]*' "$SRC/README.md")"
shows 'laptop *online' example a 'opus-node members'
shows 'staff *laptop' example a 'opus-node group'
shows direct example a 'opus-node ping'

on b 'opus-node drain'
wait $joined
example b 'opus-node run' >>b.log 2>&1 &
shows ' 1 peer' on b 'opus-node status'
shows '20 Mbit/s' example b 'opus-node limit --up'

# Only this test sees these mounts. As root, sshd would switch to users that the namespace lacks.
mount -t tmpfs none /run && mount -t tmpfs none /etc/ssh
echo '127.0.0.1 localhost' >/run/hosts && mount --bind /run/hosts /etc/hosts
printf 'root:x:0:0::/run:/bin/sh\nreader:x:1000:1000::/run:/bin/sh\n' >/run/passwd
mount --bind /run/passwd /etc/passwd
printf 'User reader\nIdentityFile /run/key\nStrictHostKeyChecking no\n' >/etc/ssh/ssh_config
ssh-keygen -q -t ed25519 -N '' -f /run/key
echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
unshare --map-user=1000 --map-group=1000 /usr/sbin/sshd -D -e -f /dev/null -h /run/key \
  -o AuthorizedKeysFile=/run/key.pub -o StrictModes=no 2>sshd.log &
log_in() { echo whoami | example b ssh; }
example a 'opus-node allow'
example b 'opus-node reach' >reach.log 2>&1 &
shows '^reader' log_in

mkdir photos && echo picture >photos/one && echo notes >notes.txt
example a 'opus-node send' >send.log 2>&1 &
example b 'opus-node receive' >receive.log 2>&1
wait $!
diff -r photos Inbox/photos

example b 'opus-node limit --hosting'
example a 'opus-node deploy' >deploy.log
example a 'opus-node gateway add site'
shows 'hello, reader' on b 'curl -fsS --connect-to ::192.168.7.1: http://example.org:8000/'

python3 -m http.server 8080 --bind 127.0.0.1 -d public >server.log 2>&1 &
example a 'opus-node share' >share.log 2>&1 &
shows 'forward web ' cat share.log
example b 'opus-node forward' >forward.log 2>&1 &
shows 'hello, reader' on b 'curl -fsS http://127.0.0.1:9000/'

example a 'opus-node gateway add web'
link=$(example a 'opus-node gateway invite' | grep -o 'http://[^ ]*')
shows 401 on a 'curl -si http://localhost:8001/'
shows 'hello, reader' on a "curl -fsSL -c cookies -d '' '$link'"

example a 'opus-node bridge' >bridge.log 2>&1 &
shows hall on b 'opus-node app list'
on b 'venv/bin/python -u example.py' >python.log 2>&1 &
shows packet on a 'echo packet >/dev/udp/127.0.0.1/9000; cat python.log'
shows laptop example a 'opus-node overlays'

example a 'opus-live start' >start.log 2>&1 &
shows 'relay hall1 ' cat start.log
example b 'opus-live relay' >relay.log 2>&1 &
shows EXTM3U on a 'curl -fsS http://192.168.7.2:8080/hall1/index.m3u8'
shows 'has the title' example a 'opus-live title'

shows network.key example a 'opus-node backup'
example a 'opus-node expel'
shows expelled on b 'opus-node status'

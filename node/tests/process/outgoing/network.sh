# Makes the test's network namespace a host in a home, and gives names to all places around it.
#
#   this host 192.168.1.11 -- 192.168.1.1 router (NAT) 11.7.1.2 -- world 11.7.2.2
#
# The LAN also has the public prefixes 11.8.0.8/29 and 3fff:1:1::/64.
set -eu
[ -z "$(ip route)" ] || { echo "run this only in new namespaces" >&2; exit 2; }

mount -t tmpfs none /run
ip netns add router
ip netns add world
for space in "" "ip netns exec router" "ip netns exec world"; do
  $space sh -c 'echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad'
done
ip link add eth0 type veth peer name lan netns router
ip -n router link add wan type veth peer name eth0 netns world

ip -batch - <<END
link set eth0 up
address add 192.168.1.11/24 dev eth0
address add 11.8.0.9/29 dev eth0
address add 3fff:1:1::11/64 dev eth0
route add default via 192.168.1.1
route add default via 3fff:1:1::1
END

ip -n router -batch - <<END
link set lo up
link set lan up
link set wan up
address add 192.168.1.1/24 dev lan
address add 11.8.0.10/29 dev lan
address add 169.254.7.7/32 dev lan
address add 100.64.0.1/32 dev lan
address add 3fff:1:1::1/64 dev lan
address add 11.7.1.2/24 dev wan
address add 3fff:2::1/64 dev wan
route add default via 11.7.1.1
END
ip netns exec router sh -e <<END
echo 1 >/proc/sys/net/ipv4/ip_forward
echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
nft 'add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; }'
nft add rule ip nat out oifname wan masquerade
END

ip -n world -batch - <<END
link set lo up
link set eth0 up
address add 11.7.1.1/24 dev eth0
address add 11.7.2.2/32 dev eth0
address add 3fff:2::2/64 dev eth0
route add 3fff:1:1::/64 via 3fff:2::1
END

cat >hosts <<END
11.7.2.2 api.mock.test big.mock.test slow.mock.test other.mock.test forged.test
3fff:2::2 six.mock.test
127.0.0.1 mixed.mock.test
11.7.2.2 mixed.mock.test
127.0.0.1 loopback.mock.test
::ffff:127.0.0.1 mapped.mock.test
192.168.1.1 private.mock.test
169.254.7.7 link.mock.test
100.64.0.1 carrier.mock.test
11.8.0.9 own.mock.test
11.8.0.10 lan.mock.test
3fff:1:1::1 lan6.mock.test
11.7.1.2 router.mock.test
END
echo "multi on" >host.conf
: >resolv.conf
for file in hosts host.conf resolv.conf; do
  [ ! -e "/etc/$file" ] || mount --bind "$file" "/etc/$file"
done

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=mock \
  -keyout mock.key -out mock.pem -addext basicConstraints=CA:FALSE \
  -addext 'subjectAltName=DNS:*.mock.test,IP:11.7.2.2,IP:3fff:2::2,IP:127.0.0.1'

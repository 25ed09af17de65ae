//! The cases: situations that users have, each with the limit that users can rely on.

use std::{pin::Pin, time::Duration};

use crate::Bed;

mod chaos;
pub(crate) mod conference;
mod cost;
mod detours;
mod fairness;
mod frames;
mod groups;
mod hosting;
mod lending;
mod limits;
mod lines;
mod lossy;
mod machines;
mod neighbour;
mod network;
mod operators;
mod rates;
mod reach;
mod recovery;
mod services;
mod sessions;
mod sites;
pub(crate) mod soak;
mod ssh;
pub(crate) mod state;
mod town;
pub(crate) mod transfers;

/// One megabyte.
const MB: usize = 1_000_000;

/// Result of a case: the measured time, which its limit applies to.
type Running<'a> = Pin<Box<dyn Future<Output = anyhow::Result<Duration>> + 'a>>;

/// A situation, and what users expect in it.
#[derive(Debug)]
pub struct Case {
    /// Name on the command line.
    pub name: &'static str,
    /// The expectation.
    pub claim: &'static str,
    /// Limit for the measured time.
    pub limit: Duration,
    pub(crate) run: for<'a> fn(&'a mut Bed, Duration) -> Running<'a>,
}

/// Makes the table of cases. A row has the name, the limit in seconds, the function and the claim.
macro_rules! cases {
    ($($name:literal, $seconds:literal, $run:path, $claim:literal;)*) => {
        /// All cases, in the order in which they run.
        pub const CASES: &[Case] = &[$(Case {
            name: $name,
            claim: $claim,
            limit: Duration::from_secs($seconds),
            run: |bed, limit| Box::pin($run(bed, limit)),
        }),*];
    };
}

cases! {
    "network", 60, network::network,
        "routers, lines and faults of the testbed match their names";
    "delay", 1, network::delay,
        "a packet between two lines of the testbed with 50 ms each arrives after 100 ms";

    "direct", 60, frames::direct,
        "two homes whose routers keep ports connect directly: 20 MB";
    "random-ports", 60, frames::random_ports,
        "two homes whose routers use random ports exchange 5 MB";
    "sealed", 60, frames::sealed,
        "two such homes exchange 5 MB for a narrow audience, through a helper outside it";
    "mixed-routers", 60, frames::mixed_routers,
        "a home whose router keeps ports and one with random ports exchange 5 MB";
    "carrier", 60, frames::carrier,
        "a home behind a carrier's NAT and another home exchange 5 MB";
    "ipv6-one-side", 60, frames::ipv6_one_side,
        "a home with IPv6 alone and a home with IPv4 alone exchange 5 MB";
    "to-member", 60, groups::same_ports,
        "a member of a group sends 6 MB of direct messages to one in another home";
    "to-member-relayed", 120, groups::random_ports,
        "direct messages pass circuit relays between routers with random ports: 6 MB";
    "loss", 120, frames::loss,
        "a home that loses 5 % of all packets receives 5 MB from another home";
    "slow-line", 120, frames::slow_line,
        "a home with a round-trip time of 300 ms receives 5 MB from another home";
    "no-udp", 120, frames::no_udp,
        "a home without UDP receives 5 MB from another home";
    "small-packets", 120, frames::small_packets,
        "a home that silently loses large packets receives 5 MB from another home";
    "broken-ipv6", 120, frames::broken_ipv6,
        "a home whose IPv6 does not work receives 5 MB from another home";

    "send-relayed", 30, transfers::relayed,
        "`send` brings a folder from one home to another, although they cannot meet";
    "send-town", 40, transfers::town,
        "20 MB reach 13 homes at 1 % loss, for 1.5 uploads at 10 Mbit/s; then 1 MB reaches 20";
    "send-faults", 90, transfers::faults::drawn,
        "under drawn faults, `send` and `receive` end, and exit with 0 only for the right bytes";
    "send-speed", 1, transfers::speed::compare,
        "`send` keeps up with scp and rsync, and an update costs little more than the change";
    "send-large", 1, transfers::speed::large,
        "20 GB, and 200,000 files, take linear time and 150 MiB at each end";

    "gateway", 5, services::gateway,
        "clients at any gateway reach a replica at home";
    "resolve", 120, services::resolve,
        "`resolve` returns no private address, and no address that the node has lost";
    "site-crowd", 10, hosting::crowd,
        "20 times the load brings a site's replica there; no request fails, even in an update";
    "site-cold", 90, sites::cold,
        "20 visitors of a cold file of 100 MB cost the homes 1.1 uploads, at 1 % loss";
    "site-many", 300, sites::many,
        "one volunteer holds 500 sites within 100 MiB, and within 2 kB/s when idle";
    "site-page", 3, sites::browser::page,
        "Chromium loads 60 assets at 80 ms within 1.1 times the time of nginx";
    "site-gateways", 30, sites::delegation::three,
        "three gateways of a name get certificates; visits reach a near one, and leave a dead one";
    "site-spread", 150, hosting::spread,
        "200 MB reach eight holders at 20 Mbit/s, and the owner uploads at most 1.5 times as much";
    "site-stalled", 60, hosting::stalled,
        "the owner leaves during an update; the old release serves until the new one is whole";
    "site-after-crowd", 120, hosting::after_crowd,
        "that replica leaves after the crowd; then a host loses power, and no request fails";

    "state-homes", 5, state::homes,
        "a store in three lossy homes stays linearizable while each host crashes and is cut off";
    "state-move", 300, state::disks::large_move,
        "a store of 1 GiB moves to a new host while writes continue, within 200 MiB at each node";
    "state-room", 120, state::room::busy,
        "a full store stays within its reservation during writes, an export, a move and an outage";
    "state-full-disk", 60, state::disks::full_disk,
        "`status` names a full disk; the stores lose no write, and continue once there is room";
    "state-damaged", 60, state::disks::damaged,
        "a host replaces a damaged copy, and `status` names one that nobody can replace";
    "state-operators", 60, state::operators::drawn,
        "a store stays linearizable while hosts are copied, rolled back, replaced and restored";
    "state-etcd", 5, state::etcd::compare,
        "a store keeps up with etcd in speed, latency and recovery, and costs less when idle";

    "relay-lost", 20, sessions::relay_lost,
        "a relayed download of 60 MB survives the relay's death and the client's new address";
    "gigabyte", 20, sessions::gigabyte,
        "a relayed download of 1 GB survives the relay's death and the server's new address";
    "to-direct", 60, sessions::to_direct,
        "a busy connection leaves its relay once the homes can reach each other";
    "to-direct-late", 120, sessions::to_direct_late,
        "the same after hole punching has failed for 45 s";
    "ssh-short", 5, ssh::short,
        "ssh continues after an outage of 12 s";
    "ssh-outage", 5, ssh::direct,
        "ssh continues after outages of 90 s, of the client's line and of the server's";
    "ssh-relayed", 5, ssh::relayed,
        "the same between routers with random ports";
    "name-ports", 10, machines::guards::ports,
        "only allowed ports answer by name, failures are true, and `reach off` leaves no trace";
    "name-refusal", 1, machines::guards::refusal,
        "a forbidden or closed port is refused within a round trip and 50 ms";
    "name-office", 5, machines::guards::vpn,
        "the guide moves an office from a VPN; its LAN lends no rights, and a removal cuts";
    "name-programs", 60, machines::programs::everyday,
        "ssh, rsync, git, psql, dig and Chromium work by name, and so do `proxy` and services";
    "name-outage", 5, machines::outage,
        "`ssh nas.opus` continues after an outage of 90 s";
    "name-dead-path", 5, machines::dead_path,
        "it continues over a detour when the direct path dies";
    "name-lossy-path", 5, machines::lossy_path,
        "the same when that loses 20 %";
    "name-lossy", 1, machines::speed::lossy,
        "by name, Opus is level with WireGuard without loss, and ahead with it";
    "name-cost", 1, machines::speed::cost,
        "the device costs little more than `forward`, and less than wireguard-go";
    "no-path", 135, sessions::no_path,
        "after 120 s without a path, both ends see a reset, and `forward` names the cause";
    "end-restart", 5, sessions::restart,
        "the restart of either node resets both ends, and `forward` names the cause";
    "echo-direct", 1, fairness::echo_direct,
        "a download that fills a line delays the median echo by the line's queue and 50 ms";
    "echo-relayed", 1, fairness::echo_relayed,
        "the same through a relay";
    "datagrams", 1, fairness::datagrams,
        "with 2 % loss, at most 5 points more datagrams are lost or late than with plain UDP";
    "datagrams-relayed", 1, fairness::datagrams_relayed,
        "the same through a relay";
    "lossy-stream", 1, lossy::stream,
        "with up to 5 % loss, a stream is as complete as SRT's, sooner, in 1.15 times its bytes";
    "lossy-download", 10, lossy::download,
        "with up to 5 % loss, `forward` carries 0.8 times as much as TCP with BBR";
    "lossy-named", 40, lossy::named,
        "the check `delivery` names a lossy path at both ends";
    "detour-homes", 90, detours::homes,
        "streams and connections between homes bypass dead, lossy and slow paths, and return";
    "detour-public", 90, detours::public,
        "the same between public nodes";
    "detour-tcp", 1, detours::over_tcp,
        "without UDP, a stream of 1 MB/s bypasses a path that loses 10 %";
    "stream-new-address", 5, detours::new_address,
        "a stream between homes resumes after either router's new address";
    "neighbour", 30, neighbour::neighbour,
        "a TCP upload keeps a quarter of a line that the owner fills towards 1 or 12 peers";
    "relay-limit", 1, fairness::relay_limit,
        "a relay keeps to `limits.up`, divides it between two circuits, and lets a third echo";
    "soak", 10, soak::soak,
        "connections last 100 minutes, and the nodes' memory and descriptors stay level";

    "reach", 60, reach::reach,
        "`status` reports whether strangers can dial the node";
    "reach-changed", 240, reach::changed,
        "`status` reports that a router ended, or began, to forward the node's port";
    "reach-first-node", 60, reach::first_node,
        "a public node that was alone reports `yes` once others have joined";
    "reach-dual-stack", 60, reach::dual_stack,
        "`status` is right with blocked IPv6, an address-dependent filter and 100 interfaces";
    "late-name", 30, reach::host::late_name,
        "a node joins once the name of its bootstrap node resolves";
    "clock-ahead", 30, reach::host::clock_ahead,
        "a node whose clock is two hours ahead gets a reservation";
    "upnp", 60, reach::host::upnp,
        "a router that starts late maps the node's ports, until the node ends";

    "reverse-restart", 30, recovery::reverse_restart,
        "the public nodes restart one by one, the first bootstrap node last";
    "restart-all", 30, recovery::restart_all,
        "all nodes lose power at once, and start at the same time";
    "only-public-down", 30, recovery::only_public_down,
        "the only public node returns after 40 s";
    "first-node-gone", 30, recovery::first_node_gone,
        "homes restart after the only configured bootstrap node has left for good";
    "outage", 30, recovery::outage,
        "a home has no connection for 30 s";
    "new-address", 30, recovery::new_address,
        "a home gets a new public address";
    "laptop", 30, recovery::laptop,
        "a laptop moves from one home to another while its node runs";
    "crowd", 60, recovery::crowd,
        "32 nodes behind one public address join the network";
    "first-node-at-home", 60, recovery::first_node_at_home,
        "homes join a network whose first node is at home, behind a forwarded port";
    "chaos", 60, chaos::chaos,
        "four applications keep their promises under faults that `OPUS_SEED` draws";

    "idle", 1, cost::idle,
        "in 100 s, an idle node at home uses 1 s of a core, and sends and receives 100 kB";

    "up-tcp", 16, limits::up_tcp,
        "`limits.up` holds on the wire over TCP, and 70 % of it carries a file";
    "up-quic", 16, limits::up_quic,
        "the same over QUIC";
    "up-lossy", 20, limits::up_lossy,
        "`limits.up` holds over QUIC on a line that loses 5 % of all packets";
    "down-tcp", 16, limits::down_tcp,
        "`limits.down` holds on the wire over TCP, and 70 % of it carries a file";
    "down-quic", 16, limits::down_quic,
        "the same over QUIC";
    "month", 30, limits::month,
        "`limits.month` is never exceeded and survives a crash; the node returns when it is raised";
    "month-receiver", 30, limits::month_receiver,
        "a receiver stays within `limits.month`, and its subscriber ends with the cause";
    "accounts", 10, limits::accounts,
        "`status` tells own bytes from carried ones, at source, relay and leaf";
    "circuits", 30, limits::circuits,
        "`status` reports the bytes of circuits, and `carry = attached` ends them";

    "weak-relays", 30, lending::weak_relays,
        "16 of 20 sinks may send a tenth of the stream; each receives 99 % of its frames";
    "weak-relays-early", 30, lending::weak_relays_early,
        "the same, if the stream starts while the network still forms";
    "carry-nothing", 30, lending::carry_nothing,
        "a sink with `carry = nothing` sends under 20 kB/s, although the source lacks slots";
    "carry-changed", 10, lending::carry_changed,
        "a relay switches to `carry = nothing`, and its children miss no frame";
    "no-capacity", 30, lending::no_capacity,
        "`doctor` at the source names the limits that leave sinks without a parent";

    "weak-source", 20, lines::weak_source,
        "a source measures and stores a line for one copy, and its four sinks get 99 %";
    "weak-parent", 15, lines::weak_parent,
        "the line of the source's only child shrinks; its owner is told, and the others get 99 %";
    "no-line", 30, lines::no_line,
        "`doctor` at source and sink reports a line that is too slow for the stream";
    "file-to-many", 30, rates::file_to_many,
        "a file reaches eight receivers in 1.5 times one upload, and sooner than with libtorrent";
    "owner-upload", 60, rates::owner_upload,
        "a TCP upload gets 70 % of a line that the node fills with work for others";

    "conference-short", 30, conference::short,
        "two rooms play and are recorded while a line shrinks, a relay dies and the venue is cut";
    "conference", 30, conference::full,
        "the same for 30 minutes";

    "expel-laptop", 30, operators::expel_laptop,
        "a stolen laptop is expelled by name while it is off, and its successor gets the name";
    "restore-member", 30, operators::restore_member,
        "a member returns from a backup in another home, with its name, limits, site and keys";
    "replace-server", 30, operators::replace_server,
        "the network's key replaces a dead server, whose expulsion then locks out no member";
    "move-server", 30, operators::move_server,
        "members follow their server's DNS name; until then, both sides say what is missing";
    "upgrade", 90, operators::upgrade::in_order,
        "a network of `9f07bb16` is upgraded in order; both versions say what to upgrade";
    "port-443", 30, operators::port_443,
        "a home that may use only port 443 joins through the server's gateway";

    "town-small", 60, town::small,
        "a server and 20 homes with default settings count each other, get a feed, reach a share";
    "town", 60, town::large,
        "60 nodes in 20 homes idle cheaply, then run ten groups, shares and sites, and a stream";
    "town-lossy", 60, town::lossy,
        "20 homes with 1 % loss get two feeds and reach a share, also after the server's crash";
    "town-cpu", 60, town::cost::cpu,
        "with a line a second to 20 homes, a release build needs 6.5 ms of CPU time a second";
    "server-full", 75, town::server::full,
        "a server names the setting that turns members away, and they return once it is raised";
}

/// The number in an environment variable.
fn number_in(variable: &str, default: u64) -> anyhow::Result<u64> {
    let number = std::env::var(variable).map_or(Ok(default), |text| text.parse());
    anyhow::Context::with_context(number, || format!("{variable} is no number"))
}

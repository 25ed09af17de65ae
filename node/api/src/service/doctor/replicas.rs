//! The `doctor` check for local replicas that refuse connections.

use opus_ipc::message::Check;
use opus_runtime::{Core, replicas::RefusingPort};

use crate::service::checks::bad;

/// Maximum number of ports that the check names.
const PORTS_MAX: usize = 8;

/// Fails if a port accepts at no address. One that accepts on loopback only is a mere note, since
/// tunnels reach it.
pub(super) fn check(core: &mut Core) -> Option<Check> {
    if let Some(cause) = core.replicas().unreachable_server() {
        let fix = "start the server, correct its address, or give the node's user access to it";
        return Some(bad("replicas", cause, fix.to_owned()));
    }
    let mut ports = core.replicas().refusing_ports();
    ports.sort_by_key(|port| port.is_reachable);
    let ok = ports.first()?.is_reachable;
    let causes: Vec<String> = ports.iter().take(PORTS_MAX).map(describe).collect();
    let fix = if ok && ports.iter().all(|port| port.is_external) {
        "if the router forwards a TCP port, give share --check tcp, so that the node tests it"
    } else if ok {
        "for clients that use resolve or DNS, let the program listen on all addresses; \
         for the address of a router, also give share --check tcp"
    } else {
        "start the program, or correct the port that its replica names"
    };
    Some(Check {
        name: "replicas".to_owned(),
        ok,
        cause: Some(causes.join("; ")),
        fix: Some(fix.to_owned()),
    })
}

fn describe(refusing: &RefusingPort) -> String {
    let RefusingPort { app, port, .. } = refusing;
    let proto = if port.udp { "UDP" } else { "TCP" };
    if !refusing.is_reachable {
        return format!("{app}: nothing listens on {proto} port {}", port.port);
    }
    let addresses: Vec<String> = refusing.addresses.iter().map(ToString::to_string).collect();
    let finding = if refusing.is_external {
        "is not known to accept"
    } else {
        "refuses"
    };
    format!(
        "{app} {finding} {proto} at {}, so resolve and DNS omit that; \
         gateways and forward reach it",
        addresses.join(", ")
    )
}

//! Checks crate dependencies against the direction table of docs/internals/architecture.md.
//!
//! `model` and `core` <- the protocols <- `site`; `core` <- `swarm` -> libp2p; all of them <-
//! `node`; `core`, `site`, `net` <- `sim`; `config` <- `transport` <- `runtime` <- `api`,
//! `gateway`, `runner` <- `daemon` <- `cli` <- `node`; `api` and `net` <- `lab`.

use std::collections::BTreeMap;

use super::{Finding, Rule};
use crate::workspace::Member;

const DIRECTION: Rule = Rule {
    name: "direction",
    why: "all three drivers must be able to run a protocol, so it cannot depend on a sibling or on \
         the node",
    fix: "move the decision to behaviours/site, or the shared type to behaviours/core; if the \
           architecture really changes, change ROOMS in tools/xtask/src/tidy/rooms.rs together \
           with docs/internals/architecture.md",
};

const UNKNOWN: Rule = Rule {
    name: "room",
    why: "every crate has its place in the direction table",
    fix: "add it to ROOMS in tools/xtask/src/tidy/rooms.rs and to docs/internals/architecture.md",
};

const PURE: Rule = Rule {
    name: "pure-dependency",
    why: "a pure crate runs in the simulator, the lab and the node alike, and compiles for \
          wasm32; it needs no runtime, transport, clock or system",
    fix: "keep the I/O in node or swarm; for a crate that is pure itself, add it to \
           PURE_EXTERNAL in tools/xtask/src/tidy/rooms.rs",
};

const LIBP2P: Rule = Rule {
    name: "libp2p",
    why: "only swarm, the node's crates, lab and the testnet command line use libp2p, so that the \
          other crates build quickly",
    fix: "go through opus-ipc (applications) or through a Machine (protocols)",
};

const SIMULATED: Rule = Rule {
    name: "simulated",
    why: "a protocol that the simulator lacks never meets the others under drawn faults",
    fix: "run it in testnet/sim/src/whole, check its promises there, and plant a defect in it",
};

/// A workspace crate and its allowed dependencies.
#[derive(Debug)]
pub(super) struct Room {
    name: &'static str,
    /// Directory, relative to the root.
    pub(super) dir: &'static str,
    kind: Kind,
    /// The workspace crates that it may depend on, without `opus-` and separated by spaces.
    may: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// No clock, no I/O, no async, no transport.
    Pure,
    /// May use tokio, never libp2p.
    Plain,
    /// May use libp2p.
    Network,
}

impl Room {
    pub(super) fn is_pure(&self) -> bool {
        self.kind == Kind::Pure
    }

    fn may_use(&self, name: &str) -> bool {
        let short = name.strip_prefix("opus-");
        self.may.split(' ').any(|it| Some(it) == short)
    }
}

const fn room(name: &'static str, dir: &'static str, kind: Kind, may: &'static str) -> Room {
    Room {
        name,
        dir,
        kind,
        may,
    }
}

/// The direction table.
#[rustfmt::skip]
pub(super) const ROOMS: &[Room] = &[
    room("opus-core", "behaviours/core", Kind::Pure, ""),
    room("opus-model", "behaviours/model", Kind::Pure, "core"),
    room("opus-probe", "behaviours/probe", Kind::Pure, "core model"),
    room("opus-dicast", "behaviours/dicast", Kind::Pure, "core model"),
    room("opus-crowd", "behaviours/crowd", Kind::Pure, "core net"),
    room("opus-fetch", "behaviours/fetch", Kind::Pure, "core crowd net"),
    room("opus-overlay", "behaviours/overlay", Kind::Pure, "core model"),
    room("opus-market", "behaviours/market", Kind::Pure, "apps core model"),
    room("opus-relay", "behaviours/relay", Kind::Pure, "core crowd model net"),
    room("opus-apps", "behaviours/apps", Kind::Pure, "core model"),
    room("opus-member", "behaviours/member", Kind::Pure, "apps core"),
    room("opus-site", "behaviours/site", Kind::Pure, "apps core dicast model overlay probe relay"),
    room("opus-stack", "behaviours/stack", Kind::Pure,
        "apps core dicast market model overlay probe relay site"),
    room("opus-tunnel", "behaviours/tunnel", Kind::Pure, "core net site"),
    room("opus-reach", "node/reach", Kind::Pure, "apps core member"),
    room("opus-swarm", "behaviours/swarm", Kind::Network, "core"),
    room("opus-congestion", "node/congestion", Kind::Pure, "core net"),
    room("opus-content", "node/content", Kind::Plain, "apps fetch ipc keys text"),
    room("opus-features", "node/features", Kind::Plain, ""),
    room("opus-http", "node/http", Kind::Plain, "places"),
    room("opus-places", "node/places", Kind::Plain, "core"),
    room("opus-text", "node/text", Kind::Plain, ""),
    room("opus-tls", "node/tls", Kind::Plain, "core keys text"),
    room("opus-ipc", "node/ipc", Kind::Plain, "core"),
    room("opus-keys", "node/keys", Kind::Plain, "text"),
    room("opus-store", "node/store", Kind::Plain, "apps core features ipc"),
    room("opus-apphost", "node/apphost", Kind::Plain,
        "apps content core features fetch ipc keys places web text"),
    room("opus-transfer", "node/transfer", Kind::Plain, "apps core fetch ipc"),
    room("opus-web", "node/web", Kind::Plain, "content fetch http ipc places text"),
    room("opus-config", "node/config", Kind::Network,
        "apps core ipc keys overlay reach site swarm text"),
    room("opus-transport", "node/transport", Kind::Network,
        "config congestion core dicast fetch ipc market member model overlay probe relay site \
         swarm"),
    room("opus-poll", "node/poll", Kind::Network, "transport"),
    room("opus-runtime", "node/runtime", Kind::Network,
        "apps config congestion content core dicast fetch fuzz-targets ipc keys market member \
         model overlay places poll probe reach relay site stack store swarm text transport \
         tunnel web"),
    room("opus-api", "node/api", Kind::Network,
        "apps config content core dicast fetch http ipc keys market member model overlay places \
         reach relay runtime site store swarm transport tunnel"),
    room("opus-gateway", "node/gateway", Kind::Network,
        "apps config core fetch http places runtime site swarm tls transport web"),
    room("opus-runner", "node/runner", Kind::Network,
        "api apps config content core fetch ipc keys places runtime site swarm text tls \
         transport"),
    room("opus-daemon", "node/daemon", Kind::Network,
        "api apps config content core fetch fuzz-targets gateway http ipc keys market member \
         model places probe runner runtime site swarm text tls transport"),
    room("opus-cli", "node/cli", Kind::Network,
        "api apps config content core daemon features fetch gateway ipc keys member model \
         places reach runner runtime site swarm text tls transfer transport"),
    room("opus-node", "node", Kind::Network,
        "api apps cli config content core daemon fetch harness ipc keys market model probe relay \
         runtime samples swarm transport"),
    room("opus-chaos", "testnet/chaos", Kind::Pure, "core"),
    room("opus-harness", "testnet/harness", Kind::Plain, "apps chaos core ipc"),
    room("opus-net", "testnet/net", Kind::Pure, "core model"),
    room("opus-optimum", "testnet/optimum", Kind::Pure, "model"),
    room("opus-sim", "testnet/sim", Kind::Pure,
        "apps chaos core crowd dicast fetch market member model net optimum overlay probe relay \
         site stack tunnel"),
    room("opus-lab", "testnet/lab", Kind::Network,
        "api apps chaos core dicast fetch harness ipc market model net overlay probe relay runtime \
         config member samples site swarm transport"),
    room("opus-store-lab", "testnet/store", Kind::Plain, "apps core harness ipc store"),
    room("opus-report", "testnet/report", Kind::Network, "lab model"),
    room("opus-demo", "testnet/demo", Kind::Network,
        "apps config content core ipc lab model net report runtime samples"),
    room("opus-netns", "testnet/netns", Kind::Plain, "chaos harness ipc"),
    room("opus-testnet", "testnet/cli", Kind::Network,
        "apps core demo dicast ipc lab market model net netns cli optimum relay report runtime \
         samples sim site stack store-lab swarm transport text"),
    room("opus-fuzz-targets", "testnet/fuzz/targets", Kind::Plain,
        "apps core crowd dicast fetch ipc market model overlay probe relay samples site stack"),
    room("opus-samples", "tools/samples", Kind::Plain, "apps core ipc text"),
    room("opus-live", "tools/live", Kind::Plain,
        "apps core features fuzz-targets harness ipc keys tls text http places"),
    room("opus-plan", "tools/plan", Kind::Plain, "core market model net optimum sim text"),
    room("opus-bench", "tools/bench", Kind::Plain,
        "core dicast ipc lab model net netns probe sim stack transport"),
    room("xtask", "tools/xtask", Kind::Plain, ""),
];

/// External crates that a pure crate may depend on. All are pure themselves.
const PURE_EXTERNAL: [&str; 21] = [
    "aegis",
    "blake3",
    "branches",
    "bs58",
    "bytes",
    "cbor4ii",
    "data-encoding",
    "ed25519-dalek",
    "etherparse",
    "ipnet",
    "libm",
    "rand",
    "rand_xoshiro",
    "rustc-hash",
    "serde",
    "serde_bytes",
    "serde_json",
    "strsim",
    "thiserror",
    "toml",
    "unicode-normalization",
];

/// Additional crates allowed in the tests and benches of a pure crate.
const PURE_EXTERNAL_IN_TESTS: [&str; 3] = ["clarabel", "divan", "proptest"];

/// Crates that a pure crate must not depend on, even transitively.
const RUNTIMES: [&str; 9] = [
    "async-io",
    "futures",
    "futures-core",
    "hyper",
    "libp2p",
    "mio",
    "quinn",
    "socket2",
    "tokio",
];

/// Checks the members of the workspace against the table.
pub(super) fn check(members: &BTreeMap<String, Member>) -> Vec<Finding> {
    let findings = members.values().flat_map(check_member);
    findings.chain(check_simulator(members)).collect()
}

/// The simulator must itself depend on each pure crate in `behaviours`.
fn check_simulator(members: &BTreeMap<String, Member>) -> Vec<Finding> {
    let Some(simulator) = members.get("opus-sim") else {
        return Vec::new();
    };

    let manifest = format!("{}/Cargo.toml", simulator.dir);
    let mut findings = Vec::new();
    for room in ROOMS {
        let is_protocol = room.is_pure() && room.dir.starts_with("behaviours/");
        if is_protocol && members.contains_key(room.name) && !simulator.normal.contains(room.name) {
            let what = format!("opus-sim lacks {}", room.name);
            findings.push(Finding::new(&manifest, 0, &SIMULATED, what));
        }
    }
    findings
}

fn check_member(member: &Member) -> Vec<Finding> {
    let manifest = format!("{}/Cargo.toml", member.dir);
    let Some(room) = ROOMS.iter().find(|room| room.name == member.name) else {
        let what = format!("{} is not in the direction table", member.name);
        return vec![Finding::new(&manifest, 0, &UNKNOWN, what)];
    };
    let mut findings = Vec::new();
    let mut found = |rule, what: String| findings.push(Finding::new(&manifest, 0, rule, what));
    if room.dir != member.dir {
        found(&UNKNOWN, format!("{} belongs in {}", member.name, room.dir));
    }
    let name = &member.name;
    let normal = member.normal.iter().map(|on| (on.as_str(), false));
    for (on, in_tests) in normal.chain(member.dev.iter().map(|on| (on.as_str(), true))) {
        let what = if in_tests {
            format!("the tests of {name} depend on {on}")
        } else {
            format!("{name} depends on {on}")
        };
        let is_pure =
            PURE_EXTERNAL.contains(&on) || (in_tests && PURE_EXTERNAL_IN_TESTS.contains(&on));
        // A crate may depend on itself to enable its own features.
        if is_ours(on) && on != room.name && !room.may_use(on) {
            found(&DIRECTION, what);
        } else if room.is_pure() && !is_ours(on) && !is_pure {
            found(&PURE, what);
        }
    }
    if room.is_pure() {
        for runtime in RUNTIMES
            .iter()
            .filter(|&&runtime| member.reached.contains(runtime))
        {
            found(
                &PURE,
                format!("{name} reaches {runtime} through its dependencies"),
            );
        }
    }
    if room.kind != Kind::Network && member.reached.iter().any(|it| it.starts_with("libp2p")) {
        found(&LIBP2P, format!("{name} reaches libp2p"));
    }
    findings
}

fn is_ours(name: &str) -> bool {
    name.starts_with("opus-") || name == "xtask"
}

#[cfg(test)]
mod tests;

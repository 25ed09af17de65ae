//! `network.machines`, `network.amend` and `node.find`.

use std::{collections::BTreeMap, time::Duration};

use opus_apps::PeerName;
use opus_config::wall_clock::since_1970;
use opus_core::NodeId;
use opus_ipc::message::{
    Code, Empty, Fault, Role, Via,
    machines::{FoundNode, MachineLine, MachineList, MachinesQuery, NetworkAmend, NodeFind},
};
use opus_member::{
    Admission, MachineRecord, MachineState, Membership, RosterGossip, Statement, StatementError,
    names::{self, PeerChoice},
};
use opus_runtime::{Core, Handle, PeerRow, Stopped, admission::Gatekeeper};
use opus_transport::net::greeting;
use tokio::time::{sleep, timeout};

use super::{ctx::ServiceCtx, network};

/// Machines in one reply, which then stays within the limits of a message.
const PAGE_MAX: usize = 500;
/// Commands in quick succession share a roll call.
const CALL_AGE_MAX: Duration = Duration::from_secs(2);
/// A faulty member could begin a new call whenever one is about to end.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The wait until the connected members have a change. A slow one gets it later.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(3);
/// The nodes that an error names.
const EXAMPLES_MAX: usize = 8;

pub(super) async fn list(ctx: &ServiceCtx, query: MachinesQuery) -> Result<MachineList, Fault> {
    let handle = &ctx.handle;
    let gatekeeper = network::closed(handle)?.clone();
    let after = query.after.as_deref().map(parse_peer).transpose()?;
    if query.call {
        call_roll(handle).await?;
    }

    let mut list = MachineList::default();
    list.in_doubt = gatekeeper.read().is_in_doubt(since_1970().as_secs());
    let read = move |core: &mut Core| {
        core.sync_roster();
        let (roster, me) = (core.site().roster(), core.me());
        let is_shown = |group: &&String| !core.site().is_guest() || roster.is_in_group(me, group);
        let groups = roster.groups.keys().filter(is_shown).cloned().collect();
        (lines(core, &gatekeeper, after, PAGE_MAX), groups)
    };
    (list.machines, list.groups) = handle.ask(read).await?;
    if after.is_some() {
        list.groups.clear();
    }
    list.next = list
        .machines
        .get(PAGE_MAX - 1)
        .map(|last| last.peer.clone());

    let directory = ctx.tunnels.host_directory().await?;
    for line in &mut list.machines {
        let label = directory.label(parse_peer(&line.peer)?);
        line.reach_name = label.map(|label| label + opus_reach::ZONES[0]);
    }
    Ok(list)
}

/// Returns up to `count` machines whose ids follow `after`. A guest lists only itself.
pub(super) fn lines(
    core: &Core,
    gatekeeper: &Gatekeeper,
    after: Option<NodeId>,
    count: usize,
) -> Vec<MachineLine> {
    let rows = core.peer_rows().into_iter();
    let peers: BTreeMap<_, _> = rows
        .filter_map(|row| Some((opus_swarm::node_id(&row.peer)?, row)))
        .collect();
    let admission = gatekeeper.read();

    // The roster lacks this node until it has met another member.
    let mut records = admission.machines();
    if let Err(index) = records.binary_search_by_key(&core.me(), |record| record.node)
        && admission.membership() == Membership::Member
    {
        let own = MachineRecord {
            state: MachineState::Member,
            inviters: admission.inviter().into_iter().collect(),
            ..admission.machine(core.me())
        };
        records.insert(index, own);
    }
    // A peer of another wire has shown its certificate, but cannot add itself to the roster.
    for (node, _) in core.other_wires() {
        if let Err(index) = records.binary_search_by_key(&node, |record| record.node) {
            let record = MachineRecord {
                state: MachineState::Member,
                ..admission.machine(node)
            };
            records.insert(index, record);
        }
    }

    let page = records
        .into_iter()
        .filter(|record| Some(record.node) > after)
        .filter(|record| !core.site().is_guest() || record.node == core.me())
        .take(count);
    page.map(|record| line(core, &admission, peers.get(&record.node), record))
        .collect()
}

pub(super) async fn amend(handle: &Handle, params: NetworkAmend) -> Result<Empty, Fault> {
    let gatekeeper = network::closed(handle)?;
    let confirmed: Result<Vec<_>, _> = params.confirm.iter().map(|peer| parse_peer(peer)).collect();
    let statements: Result<Vec<_>, _> = params
        .statements
        .iter()
        .map(|bytes| Statement::decode(bytes))
        .collect();
    let statements = statements.map_err(|error| Fault::new(Code::BadRequest, error.to_string()))?;
    let (confirmed, now_s) = (confirmed?, since_1970().as_secs());

    if params.doubt {
        gatekeeper.change(|admission| admission.doubt(now_s));
    }
    if !confirmed.is_empty() {
        let done = gatekeeper.change(|admission| admission.confirm(now_s, &confirmed));
        done.map_err(|error| Fault::new(Code::Denied, error.to_string()))?;
    }
    for statement in statements {
        let accepted = gatekeeper.change(|admission| admission.accept(now_s, statement, None));
        accepted.map_err(|error| {
            let code = if error == StatementError::Full {
                Code::Quota
            } else {
                Code::Denied
            };
            Fault::new(code, error.to_string())
        })?;
    }
    if params.leave {
        gatekeeper.change(|admission| admission.leave(now_s));
    }

    network::publish(handle, gatekeeper).await?;
    let spread = until(handle, |core| {
        core.roster().is_none_or(RosterGossip::has_spread)
    });
    drop(timeout(SPREAD_TIMEOUT, spread).await);
    Ok(Empty {})
}

pub(super) async fn find(
    ctx: &ServiceCtx,
    role: Role,
    params: NodeFind,
) -> Result<FoundNode, Fault> {
    let letters_min = if params.grants {
        names::ID_LETTERS
    } else {
        names::ID_LETTERS_MIN
    };
    let mut found = FoundNode::default();
    found.peer = PeerName(select(ctx, role, &params.peer, letters_min).await?).to_string();
    Ok(found)
}

/// Returns the one node with `text` as its id, its name, or the start of its id.
pub(super) async fn select(
    ctx: &ServiceCtx,
    role: Role,
    text: &str,
    letters_min: usize,
) -> Result<NodeId, Fault> {
    if let Ok(PeerName(node)) = PeerName::from_input(text) {
        return Ok(node);
    }

    let known = ctx
        .handle
        .ask(|core| (core.known_nodes(), core.site().is_guest()));
    let (known, is_guest) = known.await?;
    let sees_names = role != Role::Component && !is_guest;
    let known = known.into_iter().chain(ctx.surveys.nodes());
    let mut choices: Vec<_> = known.map(PeerChoice::unnamed).collect();
    let mut is_host_name = false;
    if let Some(gatekeeper) = ctx.handle.gatekeeper().filter(|_| sees_names) {
        let admission = gatekeeper.read();
        for record in admission.machines() {
            let host = record
                .description
                .as_ref()
                .and_then(|own| own.host.as_deref());
            is_host_name |= host.is_some_and(|host| names::folded(host) == names::folded(text));

            let guest = admission
                .guests()
                .guest(record.node)
                .filter(|_| role == Role::Admin);
            choices.push(PeerChoice {
                node: record.node,
                is_former: !record.is_current(),
                // After a rename, the label would select a machine that no list shows under it.
                label: guest
                    .and_then(|guest| guest.label.clone())
                    .filter(|label| is_stem(label, &record)),
                name: record.name,
            });
        }
    }

    let text: String = text.trim().chars().take(names::BYTES_MAX + 2).collect();
    let mut found = names::select(&text, &choices, letters_min);
    if let Some(label) = opus_reach::without_zone(&text).filter(|_| found.is_empty()) {
        found = names::select(label, &choices, names::ID_LETTERS);
    }
    if found.len() > 1 {
        let ids: Vec<_> = found
            .iter()
            .take(EXAMPLES_MAX)
            .map(|&node| PeerName(node).to_string())
            .collect();
        let msg = format!(
            "{text:?} is ambiguous: it matches {} nodes, such as {}",
            found.len(),
            ids.join(", ")
        );
        return Err(Fault::new(Code::BadRequest, msg).help("pass a whole peer id"));
    }
    found
        .pop_first()
        .ok_or_else(|| not_found(&text, is_host_name, ctx.handle.gatekeeper().is_some()))
}

/// The names of all machines. Components get none.
pub(super) fn names(handle: &Handle, role: Role) -> BTreeMap<NodeId, String> {
    let Some(gatekeeper) = handle.gatekeeper().filter(|_| role != Role::Component) else {
        return BTreeMap::new();
    };
    let records = gatekeeper.read().machines().into_iter();
    records
        .filter_map(|record| Some((record.node, record.name?)))
        .collect()
}

async fn call_roll(handle: &Handle) -> Result<(), Stopped> {
    handle.ask(|core| core.call_roll(CALL_AGE_MAX)).await?;
    let complete = until(handle, |core| {
        core.roster()
            .is_none_or(|roster| roster.is_roll_complete(core.now()))
    });
    timeout(CALL_TIMEOUT, complete).await.unwrap_or(Ok(()))
}

async fn until(handle: &Handle, condition: fn(&Core) -> bool) -> Result<(), Stopped> {
    while !handle.ask(move |core| condition(core)).await? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn line(
    core: &Core,
    admission: &Admission,
    peer: Option<&PeerRow>,
    mut record: MachineRecord,
) -> MachineLine {
    // A node keeps its certificate when it leaves, and must not hide behind that.
    if record.state == MachineState::Left && peer.is_some() {
        record.state = MachineState::Member;
    }

    let (node, is_me) = (record.node, record.node == core.me());
    let is_present = core
        .roster()
        .is_some_and(|roster| roster.is_online(core.now(), node));
    let stated = peer.and_then(|peer| greeting::version_of(&peer.version));
    let own = is_me.then_some(env!("CARGO_PKG_VERSION"));

    let mut line = MachineLine::default();
    line.peer = PeerName(node).to_string();
    state_name(record.state).clone_into(&mut line.state);
    line.online = is_me || (is_present && record.state == MachineState::Member);
    line.last_seen = record.seen_s.filter(|_| !line.online);
    if line.online {
        line.path = peer.map(|peer| {
            if peer.relayed {
                Via::Relay
            } else {
                Via::Direct
            }
        });
    }

    line.version = own.or(stated).map(str::to_owned);
    if let Some((_, other)) = core.other_wires().find(|(other, _)| *other == node) {
        (line.older, line.newer) = (!other.is_newer, other.is_newer);
        (line.online, line.path) = (false, None);
        line.version.clone_from(&other.version);
    }
    if let Some(description) = record.description {
        line.host = description.host.filter(|_| record.name.is_none());
        line.version.get_or_insert(description.version);
    }
    (line.name, line.name_shared) = (record.name, record.is_name_shared);

    line.inviter = record.is_inviter;
    line.inviters = record
        .inviters
        .iter()
        .map(|&inviter| PeerName(inviter).to_string())
        .collect();
    line.joined = record.joined_s.or(admission.joined_s().filter(|_| is_me));
    line.forgotten = record.is_forgotten && !line.online;
    line.in_charter = admission.listed().contains(&node);
    line.in_roster = admission.has_expulsion(node);
    line.changed = record.changed_s;

    let roster = core.site().roster();
    line.guest = roster.guests.contains(&node);
    let groups = roster
        .groups
        .keys()
        .filter(|group| roster.is_in_group(node, group));
    line.groups = groups.cloned().collect();
    line
}

const fn state_name(state: MachineState) -> &'static str {
    match state {
        MachineState::Member => "member",
        MachineState::LockedOut => "locked_out",
        MachineState::Left => "left",
        MachineState::Expelled => "expelled",
    }
}

/// Whether the machine's name is `label` with a number, or the label could not become a name.
fn is_stem(label: &str, record: &MachineRecord) -> bool {
    let stem = record
        .name
        .as_deref()
        .map(|name| name.rsplit_once('-').map_or(name, |(stem, _)| stem));
    !record.is_forgotten && stem.is_none_or(|stem| names::folded(stem) == names::folded(label))
}

fn not_found(text: &str, is_host_name: bool, is_closed: bool) -> Fault {
    if is_host_name {
        let msg = format!(
            "{text:?} is only the host name that a machine states, and nobody has confirmed it"
        );
        return Fault::new(Code::NotFound, msg).help(
            "pass its id from `opus-node members`, or name it: opus-node members rename PEER NAME",
        );
    }

    let msg = format!("no known node has {text:?} as its name or at the start of its id");
    let list = if is_closed { "members" } else { "peers" };
    Fault::new(Code::NotFound, msg).help(format!(
        "pass a whole peer id; `opus-node {list}` lists them"
    ))
}

pub(super) fn parse_peer(text: &str) -> Result<NodeId, Fault> {
    let name = text.parse::<PeerName>();
    name.map(|name| name.0)
        .map_err(|why| Fault::new(Code::BadRequest, format!("a peer {why}")))
}

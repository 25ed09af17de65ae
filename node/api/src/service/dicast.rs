//! `dicast.show` and `dicast.view`: the local view of the tree, and aggregates with error bounds.

use opus_core::{NodeId, Time};
use opus_dicast::{
    Dicast, Scope,
    aggregate::{self, KeyId, KeySpec, TopEntry, Value},
    cluster::{Ancestor, View as Cluster},
};
use opus_ipc::message::{
    Answer, ClusterLine, Code, DicastView, Fault, KeyLine, KeyName, PartLine, QuantileLine,
    Scope as IpcScope, SeatLine, TopLine, Tree, View,
};
use opus_runtime::Core;
use opus_site::{keys, summary};

use super::ctx::ServiceCtx;

/// The quantiles reported for a distribution.
const QUANTILES: [f64; 5] = [0.1, 0.25, 0.5, 0.9, 0.99];
/// Retry delay for a value that is not known yet.
const RETRY_MS: u64 = 1_000;

pub(super) async fn view(ctx: &ServiceCtx, params: DicastView) -> Result<View, Fault> {
    ctx.handle.ask(move |core| read_view(core, &params)).await?
}

pub(super) async fn show(ctx: &ServiceCtx) -> Result<Tree, Fault> {
    let shown = |core: &mut Core| (!core.site().is_guest()).then(|| tree(core));
    let denied = || Fault::new(Code::Denied, "a guest lists no other machines");
    ctx.handle.ask(shown).await?.ok_or_else(denied)
}

/// The estimated number of nodes in the network.
pub(super) fn nodes(core: &Core) -> Option<Answer> {
    let answer = core
        .dicast()
        .view(core.now(), KeyId::MEMBERS, Scope::Root)?;
    Some(to_ipc(&answer, &KeySpec::MEMBERS))
}

fn read_view(core: &Core, params: &DicastView) -> Result<View, Fault> {
    let dicast = core.dicast();
    let (key, name) = key_of(core, params.key.as_ref())?;
    let known_as = name.clone().unwrap_or_else(|| key.0.to_string());
    let Some(spec) = dicast.spec(key) else {
        return Err(unknown(key, &known_as));
    };
    let ipc_scope = params.scope.unwrap_or(IpcScope::Root);
    let scope = match ipc_scope {
        IpcScope::Own => Scope::Own,
        IpcScope::Cluster => Scope::Cluster,
        IpcScope::Above => Scope::Above(level_of(dicast, params.level)?),
        IpcScope::Root => Scope::Root,
    };
    let answer = dicast.view(core.now(), key, scope).ok_or_else(|| {
        let msg = format!("no value of {known_as} is known yet for this part of the tree");
        Fault::new(Code::Unavailable, msg).retry_ms(RETRY_MS)
    })?;
    Ok(View {
        key: key.0,
        name,
        scope: ipc_scope,
        level: params.level,
        answer: to_ipc(&answer, spec),
        top: top(&answer),
        quantiles: quantiles(&answer, spec),
        parts: (params.parts == Some(true)).then(|| parts(core, key, spec)),
    })
}

/// Resolves a key, with its name if that is known. Errors: the name is invalid.
fn key_of(core: &Core, named: Option<&KeyName>) -> Result<(KeyId, Option<String>), Fault> {
    let key = match named {
        None => KeyId::MEMBERS,
        Some(KeyName::Number(number)) => KeyId(*number),
        Some(KeyName::Name(name)) => {
            let built_in = summary::by_name(name).map(|key| Ok(key.id));
            let key = built_in.unwrap_or_else(|| core.program_keys().key_of(name));
            let key = key.map_err(|error| {
                let msg = format!("no key {name:?}: {error}");
                Fault::new(Code::NotFound, msg).help("opus-node dicast")
            })?;
            return Ok((key, Some(name.clone())));
        }
    };
    Ok((key, key_name(core, key)))
}

/// The name of a built-in key, or of a key that local programs use.
fn key_name(core: &Core, key: KeyId) -> Option<String> {
    let name = summary::name_of(key).or_else(|| core.program_keys().name_of(key));
    name.map(str::to_owned)
}

/// The fault for a key that the tree does not have.
fn unknown(key: KeyId, known_as: &str) -> Fault {
    let fault = |msg| Fault::new(Code::NotFound, msg).help("opus-node dicast");
    if summary::name_of(key).is_some() {
        // The built-in keys are defined shortly after the tree forms.
        return fault(format!("no key {known_as} in this tree yet")).retry_ms(RETRY_MS);
    }
    if known_as == key.0.to_string() {
        return fault(format!("no key {known_as} in this tree"));
    }
    let built_in: Vec<_> = summary::KEYS.iter().map(|key| key.name).collect();
    fault(format!(
        "no key {known_as:?} in this tree (it would be {}): no program is known to have defined \
         it; the built-in keys are {}",
        key.0,
        built_in.join(", ")
    ))
}

/// Errors: this node is in no cluster of that level.
fn level_of(dicast: &Dicast, level: Option<u8>) -> Result<u8, Fault> {
    let level = level.unwrap_or(1);
    let height = dicast.root().map_or(0, |root| root.level);
    if level > height {
        let msg = format!("no cluster of level {level}: the tree has {height} levels");
        return Err(Fault::new(Code::NotFound, msg).help("opus-node dicast"));
    }
    Ok(level)
}

fn to_ipc(answer: &aggregate::AggregateAnswer, spec: &KeySpec) -> Answer {
    let v = match &answer.value {
        Value::Number(number) => *number,
        Value::Top(list) => list
            .entries()
            .last()
            .map_or(spec.range.0, |last| f64::from(last.value)),
        Value::Quantiles(_) => answer
            .quantile(0.5, spec)
            .map_or(spec.range.0, |(median, ..)| median),
    };
    Answer {
        v,
        lo: answer.lo,
        hi: answer.hi,
        hard: answer.hard,
        count: answer.count,
        missing: answer.missing_max,
        double: answer.double_max,
        age_ms: u64::try_from(answer.age.as_millis()).unwrap_or(u64::MAX),
    }
}

fn top(answer: &aggregate::AggregateAnswer) -> Option<Vec<TopLine>> {
    let Value::Top(list) = &answer.value else {
        return None;
    };
    let line = |entry: &TopEntry| TopLine {
        node: data_encoding::HEXLOWER.encode(&entry.node.to_be_bytes()),
        v: f64::from(entry.value),
    };
    Some(list.entries().iter().map(line).collect())
}

fn quantiles(answer: &aggregate::AggregateAnswer, spec: &KeySpec) -> Option<Vec<QuantileLine>> {
    let Value::Quantiles(_) = answer.value else {
        return None;
    };
    let line = |share: f64| {
        let (v, lo, hi) = answer.quantile(share, spec)?;
        Some(QuantileLine { share, v, lo, hi })
    };
    Some(QUANTILES.into_iter().filter_map(line).collect())
}

/// The aggregate of each sibling, lowest level first.
fn parts(core: &Core, key: KeyId, spec: &KeySpec) -> Vec<PartLine> {
    let dicast = core.dicast();
    let ours = dicast.agent_views().find(|view| view.level == 1);
    let ours = ours.or_else(|| dicast.leaf().map(|(view, _)| view));
    let peer = |slot| Some(name(&ours?.roster.get(slot)?.id()));
    let line = |((level, slot), answer): ((u8, u8), aggregate::AggregateAnswer)| PartLine {
        level,
        seat: u64::from(slot),
        peer: (level == 0).then(|| peer(slot)).flatten(),
        answer: to_ipc(&answer, spec),
    };
    let siblings = dicast.siblings(core.now(), key).into_iter();
    siblings.map(line).collect()
}

fn tree(core: &Core) -> Tree {
    let (dicast, now) = (core.dicast(), core.now());
    let leaf = dicast.leaf().map(|(view, _)| view);
    Tree {
        cluster: leaf.map(cluster),
        members: leaf.map_or_default(members),
        path: dicast.path().iter().map(above).collect(),
        posts: dicast.agent_views().map(cluster).collect(),
        keys: dicast
            .key_specs()
            .map(|(key, spec)| line(core, now, key, spec))
            .collect(),
    }
}

fn name(id: &NodeId) -> String {
    opus_swarm::peer_id(id).to_string()
}

fn cluster(view: &Cluster) -> ClusterLine {
    let deputies = view.deputies.0.iter();
    let deputies = deputies.filter_map(|slot| view.roster.get(*slot));
    ClusterLine {
        id: format!("{:016x}", view.cluster.id),
        epoch: view.cluster.epoch,
        level: view.level,
        agent: name(&view.agent.id),
        deputies: deputies.map(|seat| name(&seat.id())).collect(),
        seats: Some(view.roster.len() as u64),
    }
}

fn above(ancestor: &Ancestor) -> ClusterLine {
    let deputies = ancestor.deputies.0.iter();
    ClusterLine {
        id: format!("{:016x}", ancestor.cluster.id),
        epoch: ancestor.cluster.epoch,
        level: ancestor.level,
        agent: name(&ancestor.agent.id),
        deputies: deputies.map(|contact| name(&contact.id)).collect(),
        seats: None,
    }
}

fn members(view: &Cluster) -> Vec<SeatLine> {
    let role = |slot, id| match view.rank(slot) {
        _ if id == view.agent.id => "agent",
        Some(_) => "deputy",
        None => "member",
    };
    let seats = view.roster.iter().map(|(slot, seat)| SeatLine {
        slot,
        peer: name(&seat.id()),
        role: role(slot, seat.id()).to_owned(),
        fit: seat.flags().fit,
        label: seat.flags().label.map(|label| label.to_string()),
    });
    seats.collect()
}

fn line(core: &Core, now: Time, key: KeyId, spec: &KeySpec) -> KeyLine {
    let of = |scope| {
        let answer = core.dicast().view(now, key, scope)?;
        Some(to_ipc(&answer, spec))
    };
    KeyLine {
        key: key.0,
        name: key_name(core, key),
        function: keys::function_name(spec.function),
        own: of(Scope::Own).map(|answer| answer.v),
        cluster: of(Scope::Cluster),
        root: of(Scope::Root),
    }
}

//! Takes a store to the table that a command wants.
//!
//! The order of the steps keeps an interrupted command safe, and lets a repeated one complete it:
//! ask the hosts, deploy the table, wait until exactly its hosts vote, and then clear `former`.

use std::time::Duration;

use bytes::Bytes;
use opus_apps::{Access, Audience, PeerName, Spec, StateTable};
use opus_ipc::{
    Code,
    client::{CallError, Client},
    message::state::{StateLoad, StatePrepare, StateShow, StateView},
};
use rand::{TryRng, rngs::SysRng};
use tokio::time::{Instant, sleep, timeout};

use super::{
    notices::warn_of_revoked_hosts,
    plan::{PlanKind, StorePlan, StoreWishes, is_same_target},
};
use crate::{
    deploy::permit_store_holders,
    exit::{Exit, Failure},
    output::{note, warn},
    owner::{OwnedApp, Owner},
};

/// With fewer hosts, the loss of one stops the store.
const SAFE_HOSTS_MIN: usize = 3;
/// The command gives up after this time without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The same while a host receives its copy, which shows no progress: 1 GiB at 5 Mbit/s.
const COPY_TIMEOUT: Duration = Duration::from_secs(1_800);
/// Longest wait for a view that a command can do without.
const GLANCE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// One command's change of a store.
#[derive(Debug)]
pub(crate) struct StoreChange<'a> {
    pub(super) client: &'a Client,
    pub(super) owner: &'a Owner,
    pub(super) plan: StorePlan,
}

impl<'a> StoreChange<'a> {
    /// Continues the store of the `known` spec, or else founds one.
    pub(crate) fn new(
        client: &'a Client,
        owner: &'a Owner,
        known: Option<&Spec>,
        wishes: StoreWishes,
    ) -> Result<Self, Failure> {
        let node = PeerName(client.welcome().id);
        let table = known.and_then(|spec| spec.state.as_deref());
        let is_retired = known.is_some_and(|spec| spec.retired);

        let plan = match table {
            Some(table) if !is_retired => StorePlan::continuing(table.clone(), wishes, node),
            Some(retired) => {
                let generation = retired.generation + 1;
                note(&format!(
                    "the earlier store was retired, so generation {generation} starts empty; \
                     `opus-node state restore` fills it from an export"
                ));
                StorePlan::founding(generation, draw_group()?, wishes, node)
            }
            // Only its hosts would know of such a store, and nothing else names them.
            None if wishes.hosts.is_empty()
                && known.is_some_and(|spec| spec.may_hide_store() && spec.content.is_none()) =>
            {
                let message = "this node cannot tell whether the service has a store already";
                return Err(Failure::usage(message).help("name its hosts with --host"));
            }
            None => StorePlan::founding(1, draw_group()?, wishes, node),
        };
        Ok(Self {
            client,
            owner,
            plan,
        })
    }

    /// Writes the table into `spec`, and lets only the store's nodes hold its content.
    pub(crate) fn describe(&self, spec: &mut Spec) {
        spec.state = Some(Box::new(self.plan.next(spec.state.as_deref())));
        let access = spec.access.get_or_insert(Access::OWNER_ONLY);
        if !access.serve.is_narrow() {
            access.serve = Audience::OWNER;
        }
        permit_store_holders(self.client, self.owner, spec);
    }

    /// Checks the `described` spec with its hosts, and founds a new group. The application is
    /// unchanged, whatever the result.
    pub(crate) async fn prepare(&self, described: &Spec) -> Result<(), Failure> {
        let table = self.plan.next(described.state.as_deref());
        let mut named = self.plan.wishes.hosts.iter();
        if let Some(host) = named.find(|host| described.revoked.contains(&host.0)) {
            let message = format!("{host} is revoked; nothing has changed");
            return Err(Failure::failed(message).help("choose another --host"));
        }
        let encoded = described.check_component_access();
        let encoded = encoded.and_then(|()| described.check());
        let encoded = encoded.and_then(|()| described.to_cbor());
        let encoded = encoded.map_err(|error| Failure::failed(error.to_string()).unchanged())?;

        if self.plan.needs_consent(&table) {
            let app = self.owner.app(&described.name)?.to_string();
            let permit = self.owner.store_permit(self.client, described);
            let mut params = StatePrepare::new(&app, permit, Bytes::from(encoded));
            params.found = self.plan.kind != PlanKind::Continue;
            let prepared = self.client.state_prepare(&params).await;
            prepared.map_err(|error| Failure::of_store(error).unchanged())?;
        }

        let is_new_list =
            self.plan.kind != PlanKind::Continue || !self.plan.wishes.hosts.is_empty();
        if is_new_list && table.hosts.len() < SAFE_HOSTS_MIN {
            warn(&format!(
                "with fewer than {SAFE_HOSTS_MIN} hosts, the store stops when one fails; name \
                 {SAFE_HOSTS_MIN} with --host"
            ));
        }
        warn_of_revoked_hosts(described);
        Ok(())
    }

    /// Waits until the hosts of the founded group alone vote. The application is unchanged.
    pub(super) async fn hand_over(&self, spec: &Spec) -> Result<(), Failure> {
        let app = self.owner.app(&spec.name)?.to_string();
        let (begun, mut answered, mut shown) = (Instant::now(), Instant::now(), Instant::now());
        loop {
            let permit = self.owner.store_permit(self.client, spec);
            let mut params = StateLoad::new(&app, permit, self.plan.base.group, Vec::new());
            params.hand_over = true;
            let fault = match self.client.state_load(&params).await {
                Ok(_) => return Ok(()),
                Err(CallError::Fault(fault))
                    if matches!(fault.code, Code::Busy | Code::Unavailable) =>
                {
                    fault
                }
                // Another command has changed the store.
                Err(CallError::Fault(fault)) if fault.code == Code::Exists => {
                    return Err(Failure::of_store(CallError::Fault(fault)));
                }
                Err(error) => return Err(Failure::of_store(error).unchanged()),
            };

            if fault.code == Code::Busy {
                answered = Instant::now();
            }
            if answered.elapsed() > STALL_TIMEOUT || begun.elapsed() > COPY_TIMEOUT {
                let message = format!("the hosts have not taken the store: {}", fault.msg);
                return Err(Failure::new(Exit::TimedOut, message).unchanged());
            } else if shown.elapsed() > PROGRESS_INTERVAL {
                shown = Instant::now();
                note(&format!("waiting for the store: {}", fault.msg));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the table in force. Errors: it is not the wanted one, since another command won.
    pub(crate) fn table_in_force(&self, app: &OwnedApp) -> Result<StateTable, Failure> {
        let deed = match app.spec.state.as_deref() {
            _ if app.spec.retired => "retired",
            None => "dropped the table [state] of",
            Some(table) if table.group != self.plan.base.group => "started another store for",
            Some(table) if !is_same_target(table, &self.plan.next(Some(table))) => {
                "changed the store of"
            }
            Some(table) => return Ok(table.clone()),
        };

        let app = &app.app;
        let message = format!("another command has {deed} {app} meanwhile, and that stays");
        Err(Failure::failed(message).help(format!(
            "opus-node state show {app}, and then repeat this command if necessary"
        )))
    }

    /// Whether this command has anything to wait for. If not, it works while hosts are down.
    pub(crate) async fn is_under_way(&self, app: &OwnedApp) -> Result<bool, Failure> {
        let table = self.table_in_force(app)?;
        let is_changed =
            self.plan.kind != PlanKind::Continue || !is_same_target(&table, &self.plan.base);
        if is_changed || !table.former.is_empty() {
            return Ok(true);
        }

        // An interrupted command may have added hosts.
        let view = glance(self.client, self.owner, app).await;
        let has_named_hosts = !self.plan.wishes.hosts.is_empty();
        Ok(view.map_or(has_named_hosts, |view| !is_settled(&view, &table)))
    }

    /// Waits until exactly the table's hosts vote, and then lets the former ones go.
    pub(crate) async fn complete(&self, app: &mut OwnedApp) -> Result<(), Failure> {
        let settled = self.settle(app).await?;

        let clear = |spec: &mut Spec| {
            let table = spec.state.as_deref_mut();
            if let Some(table) = table.filter(|table| is_same_target(table, &settled)) {
                table.former.retain(|node| !settled.former.contains(node));
                permit_store_holders(self.client, self.owner, spec);
            }
        };
        self.owner.amend(self.client, app, clear).await?;

        let has_lost_host = settled.former.iter().any(|node| *node != settled.node);
        if has_lost_host {
            note("a removed host may remember the data; change the secrets");
        }
        self.table_in_force(app).map(drop)
    }

    /// Returns the table that the store has reached.
    async fn settle(&self, app: &mut OwnedApp) -> Result<StateTable, Failure> {
        let (mut progressed, mut shown) = (Instant::now(), Instant::now());
        let mut least = Distance::UNKNOWN;
        loop {
            *app = self.owner.find(self.client, &app.app).await?;
            let table = self.table_in_force(app)?;

            let mut patience = STALL_TIMEOUT;
            let status = match view_of(self.client, self.owner, &app.app, &app.spec).await {
                Ok(view) if is_settled(&view, &table) => return Ok(table),
                Ok(view) if view.group != table.group => "its hosts lack the new spec".to_owned(),
                Ok(view) => {
                    if Distance::of(&view) < least {
                        (least, progressed) = (Distance::of(&view), Instant::now());
                    }
                    if has_role(&view, "leader") && has_role(&view, "joining") {
                        patience = COPY_TIMEOUT;
                    }
                    super::show::progress(&view)
                }
                Err(CallError::Fault(fault)) if is_passing(fault.code) => fault.msg,
                Err(error) => return Err(error.into()),
            };

            if progressed.elapsed() > patience {
                let message = format!(
                    "{} is deployed, but its store makes no progress: {status}; the nodes go on \
                     by themselves",
                    app.app
                );
                // Repeating a restore would lose the writes since this one.
                let name = &app.spec.name;
                let help = format!("start the missing hosts, then: opus-node state create {name}");
                return Err(Failure::new(Exit::TimedOut, message).help(help));
            }
            if shown.elapsed() > PROGRESS_INTERVAL {
                shown = Instant::now();
                note(&format!("waiting for the store: {status}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Puts the table that an update has dropped back into `spec`, if there is a store.
///
/// Errors: the store has no leader, and only that knows all voters.
pub(crate) async fn recover_table(
    client: &Client,
    owner: &Owner,
    spec: &mut Spec,
) -> Result<(), Failure> {
    let Some(view) = view_without_table(client, owner, spec).await? else {
        return Ok(());
    };
    if !has_role(&view, "leader") {
        let name = &spec.name;
        let message = format!(
            "an earlier update has dropped the table [state] of {name}, which only a majority of \
             the hosts can put back"
        );
        let help = format!("opus-node state show {name}");
        return Err(Failure::new(Exit::TimedOut, message).help(help));
    }

    note("an earlier update has dropped the table [state]; this one puts it back");
    let table = table_of(&view, PeerName(client.welcome().id));
    spec.state = Some(Box::new(table));
    Ok(())
}

/// The view of the store that `spec` has although it lacks the table, or has that of a replaced
/// generation.
pub(super) async fn view_without_table(
    client: &Client,
    owner: &Owner,
    spec: &Spec,
) -> Result<Option<StateView>, Failure> {
    // A store needs `[access]`, which no update can drop.
    let may_have_store = spec.access.is_some() && !spec.retired;
    if !may_have_store {
        return Ok(None);
    }

    let app = owner.app(&spec.name)?.to_string();
    let view = view_of(client, owner, &app, spec);
    if let Some(table) = &spec.state {
        let view = timeout(GLANCE_TIMEOUT, view)
            .await
            .ok()
            .and_then(Result::ok);
        return Ok(view.filter(|view| view.generation > table.generation));
    }

    match view.await {
        Ok(view) => Ok(Some(view)),
        Err(CallError::Fault(fault)) if fault.code == Code::NotFound => Ok(None),
        Err(error) => {
            let mut failure = Failure::of_store(error);
            failure.message = format!("cannot tell whether {app} has a store: {}", failure.message);
            Err(failure)
        }
    }
}

/// The peer ids of the hosts that the store reports as down.
pub(crate) async fn down_hosts(client: &Client, owner: &Owner, app: &OwnedApp) -> Vec<String> {
    let view = glance(client, owner, app).await.unwrap_or_default();
    let down = view.hosts.into_iter().filter(|host| host.role == "down");
    down.map(|host| host.node).collect()
}

/// The view of the store, if it arrives soon.
pub(super) async fn glance(client: &Client, owner: &Owner, app: &OwnedApp) -> Option<StateView> {
    let view = view_of(client, owner, &app.app, &app.spec);
    timeout(GLANCE_TIMEOUT, view).await.ok()?.ok()
}

/// Draws a group that JavaScript's numbers hold.
pub(super) fn draw_group() -> Result<u64, Failure> {
    let drawn = SysRng.try_next_u64();
    let drawn = drawn.map_err(|error| Failure::failed(format!("cannot draw a number: {error}")))?;
    Ok(drawn >> 11)
}

async fn view_of(
    client: &Client,
    owner: &Owner,
    app: &str,
    spec: &Spec,
) -> Result<StateView, CallError> {
    let mut params = StateShow::new(app);
    params.permit = Some(owner.store_permit(client, spec));
    client.state_show(&params).await
}

fn has_role(view: &StateView, role: &str) -> bool {
    view.hosts.iter().any(|host| host.role == role)
}

/// The leader may still follow an earlier table, for which it reports `settled`.
fn is_settled(view: &StateView, table: &StateTable) -> bool {
    view.settled && is_same_target(&table_of(view, table.node), table)
}

pub(super) fn table_of(view: &StateView, node: PeerName) -> StateTable {
    let nodes = |is_leaving| {
        let hosts = view.hosts.iter().filter(|host| host.leaving == is_leaving);
        hosts.filter_map(|host| host.node.parse().ok()).collect()
    };
    StateTable {
        generation: view.generation,
        group: view.group,
        hosts: nodes(false),
        former: nodes(true),
        node,
        staleness_ms: view.staleness_ms,
        bytes_max: view.bytes_max,
    }
}

/// Whether the fault may end once the spec has spread, or a leader is elected.
const fn is_passing(code: Code) -> bool {
    matches!(
        code,
        Code::NotFound | Code::Unavailable | Code::Deadline | Code::Busy
    )
}

/// What remains until a store has settled. Less is progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Distance {
    /// Hosts that have yet to vote, or to leave.
    hosts: usize,
    entries: u64,
}

impl Distance {
    const UNKNOWN: Self = Self {
        hosts: usize::MAX,
        entries: u64::MAX,
    };

    fn of(view: &StateView) -> Self {
        let hosts = view.hosts.iter();
        let open = hosts.filter(|host| host.leaving || !super::show::votes(host));
        Self {
            hosts: open.clone().count(),
            entries: open.map(|host| host.behind).fold(0, u64::saturating_add),
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::NodeId;
    use opus_ipc::message::state::StateHost;

    use super::*;

    fn settled_view(hosts: &[u8]) -> StateView {
        let mut view = StateView::default();
        view.settled = true;
        for &number in hosts {
            let mut host = StateHost::default();
            host.node = PeerName(NodeId([number; 32])).to_string();
            view.hosts.push(host);
        }
        view
    }

    #[test]
    fn view_of_an_earlier_table_is_not_settled() {
        let table = table_of(&settled_view(&[1, 2]), PeerName(NodeId([9; 32])));
        let mut other_group = settled_view(&[1, 2]);
        other_group.group += 1;
        let mut moving = settled_view(&[1, 2]);
        moving.settled = false;

        assert!(is_settled(&settled_view(&[2, 1]), &table));
        assert!(!is_settled(&settled_view(&[1, 3]), &table));
        assert!(!is_settled(&other_group, &table));
        assert!(!is_settled(&moving, &table));
    }
}

//! The `doctor` check for the stores that this node hosts, or that its owner has deployed.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use opus_ipc::message::{Check, state::StateView};
use opus_runtime::stores::NodeStores;
use opus_store::{Environment, StoreApp};

use crate::service::checks::{bad, good};

const NAME: &str = "stores";
/// A host's survey takes up to two seconds if its leader is silent.
const PATIENCE: Duration = Duration::from_millis(2_500);
const PROBLEMS_SHOWN_MAX: usize = 3;
/// A store counts as nearly full from this part of its quota.
const FULL_PERCENT: u64 = 90;

/// A store's problem. The order is that of urgency.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Problem {
    kind: ProblemKind,
    cause: String,
    fix: String,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProblemKind {
    NoMajority,
    HostDown,
    HostJoining,
    NearlyFull,
}

/// `None`: no store concerns this node.
pub(super) async fn check(node: &NodeStores) -> Option<Check> {
    let apps = node.shown_apps();
    if apps.is_empty() {
        return None;
    }

    let examine = async |app: &Arc<StoreApp>| {
        let caller = node.stores.caller(Arc::clone(app), None);
        let mut view = caller.with_patience(PATIENCE).show().await;

        // Only this node knows why it has begun anew.
        let me = opus_apps::PeerName(node.env.me()).to_string();
        if let Some(own) = view.hosts.iter_mut().find(|host| host.node == me)
            && let Some(problem) = node.stores.problem(app.id())
        {
            own.problem = Some(problem);
        }
        problem(&app.name(), &view)
    };
    let problems = join_all(apps.iter().map(examine)).await;

    let mut problems: Vec<_> = problems.into_iter().flatten().collect();
    problems.sort();
    let causes: Vec<&str> = problems.iter().map(|problem| &problem.cause[..]).collect();
    let causes = causes[..causes.len().min(PROBLEMS_SHOWN_MAX)].join("; ");
    Some(
        problems
            .first()
            .map_or_else(|| good(NAME), |worst| bad(NAME, causes, worst.fix.clone())),
    )
}

fn problem(app: &str, view: &StateView) -> Option<Problem> {
    let has_leader = view.hosts.iter().any(|host| host.role == "leader");
    // Without a leader, the hosts that are leaving still vote.
    let hosts = view
        .hosts
        .iter()
        .filter(|host| !(host.leaving && has_leader));
    let down = hosts
        .clone()
        .filter_map(|host| Some(format!("{}: {}", host.node, host.problem.as_ref()?)));
    let down: Vec<String> = down.collect();
    let joining = hosts.clone().find(|host| host.role == "joining");
    let counts = format!("{} of {} hosts", down.len(), hosts.count());
    let details = if down.is_empty() {
        String::new()
    } else {
        format!(" ({})", down.join("; "))
    };

    let (kind, cause, fix) = if !has_leader {
        (
            ProblemKind::NoMajority,
            format!("the store of {app} has no majority and takes no writes; it misses {counts}"),
            format!(
                "start its hosts; if they are lost, the owner runs `opus-node state export {app} \
                 --from HOST` and then `state restore`"
            ),
        )
    } else if !down.is_empty() {
        (
            ProblemKind::HostDown,
            format!("the store of {app} misses {counts}"),
            "start or repair them before another fails, or let the owner name others with --host"
                .to_owned(),
        )
    } else if let Some(host) = joining {
        (
            ProblemKind::HostJoining,
            format!(
                "{} is still receiving the store of {app}, and has no vote",
                host.node
            ),
            format!("leave the other hosts running; `opus-node state show {app}` has its progress"),
        )
    } else if 100 * view.bytes >= FULL_PERCENT * view.bytes_max {
        let percent = 100 * view.bytes / view.bytes_max.max(1);
        (
            ProblemKind::NearlyFull,
            format!("the store of {app} has used {percent} % of its quota"),
            "delete keys, or let the owner raise --state-max".to_owned(),
        )
    } else {
        return None;
    };

    let cause = cause + &details;
    Some(Problem { kind, cause, fix })
}

#[cfg(test)]
mod tests {
    use opus_ipc::message::state::StateHost;

    use super::*;

    fn kind(roles: &[&str], bytes: u64) -> Option<ProblemKind> {
        let host = |role: &&str| {
            let mut host = StateHost::default();
            (*role).clone_into(&mut host.role);
            host.problem = (*role == "down").then(|| "it does not reply".to_owned());
            host
        };

        let mut view = StateView::default();
        view.hosts = roles.iter().map(host).collect();
        (view.bytes, view.bytes_max) = (bytes, 100);
        problem("api", &view).map(|problem| problem.kind)
    }

    #[test]
    fn leaving_host_is_named_while_the_majority_needs_it() {
        let mut leaving = StateHost::default();
        leaving.leaving = true;
        leaving.problem = Some("its disk is full".to_owned());
        let mut view = StateView::default();
        view.hosts = vec![leaving, StateHost::default()];
        view.bytes_max = 100;
        assert!(
            problem("api", &view)
                .unwrap()
                .cause
                .contains("disk is full")
        );

        "leader".clone_into(&mut view.hosts[1].role);
        assert!(problem("api", &view).is_none());
    }

    #[test]
    fn missing_host_is_reported_before_the_majority_is_lost() {
        assert_eq!(kind(&["leader", "follower", "follower"], 89), None);
        assert_eq!(
            kind(&["leader", "follower", "joining"], 89),
            Some(ProblemKind::HostJoining)
        );
        assert_eq!(kind(&["leader"], 90), Some(ProblemKind::NearlyFull));
        assert_eq!(
            kind(&["leader", "follower", "down"], 90),
            Some(ProblemKind::HostDown)
        );
        assert_eq!(
            kind(&["follower", "down", "down"], 0),
            Some(ProblemKind::NoMajority)
        );
    }
}

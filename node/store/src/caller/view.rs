//! The result of `state.show`: a host's survey, compared with this node's spec.

use std::collections::BTreeMap;

use opus_apps::{PeerName, StateTable};
use opus_core::NodeId;
use opus_ipc::message::{
    Fault,
    state::{StateHost, StateView},
};

use crate::{
    environment::LinkError,
    wire::{CopyRole, Survey},
};

pub(super) fn of_survey(table: &StateTable, survey: &Survey) -> StateView {
    let states = survey
        .members
        .iter()
        .filter_map(|member| member.state.as_ref().ok());
    let newest = states.map(|(_, index)| *index).max().unwrap_or(0);

    let line = |node: NodeId| {
        let member = survey.members.iter().find(|member| member.node == node);
        let mut line = down(table, node, None);
        match member.map(|member| &member.state) {
            Some(Ok((role, index))) => {
                role_name(*role).clone_into(&mut line.role);
                line.behind = newest - index;
            }
            Some(Err(cause)) => line.problem = Some(cause.clone()),
            // The surveying host has an older spec.
            None => role_name(CopyRole::Joining).clone_into(&mut line.role),
        }
        line
    };
    let members = survey.members.iter().map(|member| member.node);
    let leaving = members.filter(|&node| !table.has_host(node));
    let hosts = table.hosts.iter().map(|host| host.0);

    let totals = &survey.totals;
    let is_current = totals
        .settings
        .as_ref()
        .is_some_and(|settings| settings.agree_with(table));
    let mut view = of_table(table, hosts.chain(leaving).map(line).collect());
    view.rev = totals.rev;
    view.keys = totals.keys;
    view.bytes = totals.bytes;
    view.settled = survey.is_settled && is_current;
    view
}

/// The view when no host has a copy that answers.
pub(super) fn of_silence(table: &StateTable, causes: &BTreeMap<NodeId, Fault>) -> StateView {
    let line = |host: &PeerName| {
        let cause = causes.get(&host.0).map(|fault| fault.msg.clone());
        down(table, host.0, cause.or(Some(LinkError::Lost.to_string())))
    };
    of_table(table, table.hosts.iter().map(line).collect())
}

fn of_table(table: &StateTable, hosts: Vec<StateHost>) -> StateView {
    let mut view = StateView::default();
    view.generation = table.generation;
    view.group = table.group;
    view.bytes_max = table.bytes_max;
    view.staleness_ms = table.staleness_ms;
    view.hosts = hosts;
    view
}

fn down(table: &StateTable, node: NodeId, problem: Option<String>) -> StateHost {
    let mut line = StateHost::default();
    line.node = PeerName(node).to_string();
    "down".clone_into(&mut line.role);
    line.leaving = !table.has_host(node);
    line.problem = problem;
    line
}

const fn role_name(role: CopyRole) -> &'static str {
    match role {
        CopyRole::Leader => "leader",
        CopyRole::Follower => "follower",
        CopyRole::Joining => "joining",
    }
}

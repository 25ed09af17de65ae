//! The option `--to`, and the names of machines and groups in an audience.

use opus_apps::{Audience, Circle, PeerName, RESERVED_NAMES, RosterView, Spec, pasted};
use opus_ipc::{
    client::{CallError, Client},
    message::{
        Code,
        machines::{MachineLine, MachineList},
    },
};
use opus_member::names;

use super::{
    exit::{Exit, Failure},
    identify::{find_node, parse_node},
};

/// The options of the commands that deploy an application of their own.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct AudienceArgs {
    /// Who may use it: machines, groups, members (all but guests) or anyone, with commas between
    #[arg(long, value_name = "WHO")]
    pub(crate) to: Vec<String>,
    /// If the name has another owner, make a namesake that only its full name reaches
    #[arg(long)]
    pub(crate) separate: bool,
}

/// The machines and groups of the node's network. An open one has none.
#[derive(Debug, Default)]
pub(crate) struct Population {
    pub(crate) machines: Vec<MachineLine>,
    /// Its guests and groups.
    pub(crate) view: RosterView,
}

impl AudienceArgs {
    /// Returns the audience of `--to`, if that is given.
    pub(crate) async fn resolve(&self, client: &Client) -> Result<Option<Audience>, Failure> {
        if self.to.is_empty() {
            return Ok(None);
        }
        let population = Population::read(client).await?;
        let audience = population.grantees(client, &self.to.join(",")).await?;
        Ok(Some(audience))
    }
}

impl Population {
    pub(crate) async fn read(client: &Client) -> Result<Self, Failure> {
        let MachineList {
            machines, groups, ..
        } = match client.machines(false).await {
            Err(CallError::Fault(fault)) if fault.code == Code::Unsupported => {
                return Ok(Self::default());
            }
            list => list?,
        };

        let mut view = RosterView {
            is_closed: true,
            ..RosterView::default()
        };
        (view.groups).extend(groups.into_iter().map(|group| (group, [].into())));
        for machine in &machines {
            let node = parse_node(&machine.peer)?;
            view.guests.extend(machine.guest.then_some(node));
            for group in &machine.groups {
                view.groups.entry(group.clone()).or_default().insert(node);
            }
        }
        Ok(Self { machines, view })
    }

    /// Like [`Self::audience`], for machines that get a right. Errors: one has left the network.
    pub(crate) async fn grantees(&self, client: &Client, text: &str) -> Result<Audience, Failure> {
        let audience = self.audience(client, text).await?;
        for &node in &audience.machines {
            let peer = PeerName(node).to_string();
            let known = self.machines.iter().find(|machine| machine.peer == peer);
            if self.view.is_closed && !known.is_some_and(MachineLine::is_current) {
                let name = known.and_then(|machine| machine.name.as_ref());
                let message = format!("{} is no machine of this network", name.unwrap_or(&peer));
                return Err(Failure::usage(message).help("opus-node members"));
            }
        }
        Ok(audience)
    }

    /// Reads an audience as people type it. A machine's id takes the place of its name.
    pub(crate) async fn audience(&self, client: &Client, text: &str) -> Result<Audience, Failure> {
        let mut words = Vec::new();
        for word in Audience::words(text) {
            words.push(self.word(client, word).await?);
        }

        let parsed = words.join(",").parse::<Audience>();
        let audience = parsed.map_err(|error| Failure::usage(format!("the audience {error}")))?;
        if audience.circle == Circle::Members && !self.view.is_closed {
            let message = "this network is open, so it has no members: any node nearby can join";
            return Err(Failure::usage(message)
                .help("name peer ids, or anyone; `opus-node create` starts a closed network"));
        }
        Ok(audience)
    }

    /// The name of a machine in a closed network.
    pub(crate) fn name_of(&self, node: opus_core::NodeId) -> Option<&str> {
        let peer = PeerName(node).to_string();
        let machine = self.machines.iter().find(|machine| machine.peer == peer);
        machine?.name.as_deref()
    }

    /// Returns whether the two admit the same machines in this network.
    pub(crate) fn is_same(&self, one: &Audience, other: &Audience) -> bool {
        one.resolved(self.view.is_closed) == other.resolved(self.view.is_closed)
    }

    /// Errors: the users of the existing `app` are not the `asked` ones.
    pub(crate) fn require_same(
        &self,
        app: &str,
        spec: &Spec,
        asked: &Audience,
    ) -> Result<(), Failure> {
        if self.is_same(spec.users(), asked) {
            return Ok(());
        }

        let users = spec.users().resolved(self.view.is_closed);
        let message = format!("{app} has the audience {users}, and not {asked}");
        Err(Failure::failed(message).unchanged().help(format!(
            "choose another name, or change it for all its uses: opus-node app access {app} --help"
        )))
    }

    async fn word(&self, client: &Client, word: &str) -> Result<String, Failure> {
        let folded = names::folded(&pasted::bare(word));
        if RESERVED_NAMES.contains(&folded.as_str()) || self.view.has_group(&folded) {
            return Ok(folded);
        }

        match find_node(client, word, true).await {
            Ok(node) => Ok(PeerName(node).to_string()),
            Err(failure) if failure.exit == Exit::Usage && self.view.is_closed => Err(failure
                .help("`opus-node members` lists the machines, and `opus-node group` the groups")),
            Err(failure) => Err(failure),
        }
    }
}

/// [`find_node`] for each of `texts`, which will work for the user. Errors: one is a guest.
pub(super) async fn find_grantees(
    client: &Client,
    texts: &[String],
) -> Result<Vec<PeerName>, Failure> {
    let mut nodes = Vec::new();
    for text in texts {
        let node = find_node(client, text, true).await?;
        if Population::read(client).await?.view.guests.contains(&node) {
            return Err(Failure::usage(format!(
                "{text} is a guest, which holds and forwards nothing"
            )));
        }
        nodes.push(PeerName(node));
    }
    Ok(nodes)
}

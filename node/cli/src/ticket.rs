//! The part of `invite` for closed networks: registers and cancels the tickets of codes.

use opus_api::page::words::{count, moment};
use opus_apps::PeerName;
use opus_config::wall_clock::since_1970;
use opus_ipc::{
    client::Client,
    message::{
        machines::NetworkAmend,
        network::{NetworkUpdate, NewInvitation},
    },
};
use opus_member::{ADMITTED_MAX, Invitation, Ticket, names};
use serde_json::{Value, json};

use super::{
    audience::Population,
    exit::{Exit, Failure},
    group::{check_group_name, parse_group},
    network_key::NetworkKeyArg,
    output::{Output, note},
};

const DAY_S: u64 = 86_400;
const LIFETIME_S_DEFAULT: u64 = 7 * DAY_S;
const LIFETIME_S_MAX: u64 = 90 * DAY_S;

/// The options of `invite` in a closed network.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct TicketArgs {
    /// In a closed network: the number of nodes that the code admits [default: 1]
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(ADMITTED_MAX)))]
    uses: Option<u32>,
    /// Its lifetime in s, m, h or d, up to 90d [default: 7d]
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
    expires: Option<u64>,
    /// The name of the new machine. The machines of a code with several uses get numbers
    #[arg(long, value_name = "TEXT")]
    #[arg(value_parser = parse_label)]
    label: Option<String>,
    /// Put the new machines into these groups; needs the network's key
    #[arg(long, value_name = "GROUP", value_delimiter = ',', value_parser = parse_group)]
    group: Vec<String>,
    /// Admit guests, which use only what names them, one of their groups, or anyone
    #[arg(long)]
    guest: bool,
    /// End the code with this id; nodes that used it stay
    #[arg(long, value_name = "ID")]
    #[arg(conflicts_with_all = ["uses", "expires", "label", "group", "guest"])]
    #[arg(value_parser = opus_apps::pasted::parse::<String>)]
    pub(super) cancel: Option<String>,
    #[command(flatten)]
    key: NetworkKeyArg,
}

impl TicketArgs {
    pub(super) const fn has_any(&self) -> bool {
        let has_terms = self.uses.is_some()
            || self.expires.is_some()
            || self.label.is_some()
            || self.guest
            || !self.group.is_empty();
        has_terms || self.cancel.is_some() || self.key.key.is_some()
    }

    /// Makes the node accept `ticket`, and adds its terms to `document`.
    pub(super) async fn register(
        &self,
        client: &Client,
        ticket: &Ticket,
        document: &mut Value,
    ) -> Result<(), Failure> {
        let mut update = self.as_inviter(client).await?;
        let now_s = since_1970().as_secs();
        let uses = self.uses.unwrap_or(1);
        let expires = now_s + self.expires.unwrap_or(LIFETIME_S_DEFAULT);
        update.invite = Some(NewInvitation {
            digest: ticket.digest(),
            uses,
            expires,
            label: self.label.clone(),
            guest: self.guest,
        });
        if let Some(label) = &self.label {
            check_label(client, label).await?;
        }
        self.sign_groups(client, ticket, uses).await?;
        client.update_network(&update).await?;
        note(&format!(
            "this code is secret: it admits {} until {}, while this node runs\n\
             to end it sooner: opus-node invite --cancel {}",
            count(uses.into(), "node"),
            moment(expires, now_s),
            ticket.id()
        ));
        document["id"] = ticket.id().into();
        document["uses"] = uses.into();
        document["expires"] = expires.into();
        document["label"] = self.label.clone().into();
        document["groups"] = self.group.clone().into();
        document["guest"] = self.guest.into();
        Ok(())
    }

    /// Ends the code that `text` names by its id, or contains.
    pub(super) async fn end(
        &self,
        client: &Client,
        text: &str,
        output: &mut Output,
    ) -> Result<Exit, Failure> {
        let ticket = text
            .parse::<opus_daemon::invite::Invite>()
            .ok()
            .and_then(|it| it.ticket);
        let bare = text.trim_matches(|it: char| !it.is_ascii_alphanumeric());
        let id = ticket.map_or_else(|| bare.to_ascii_lowercase(), |it| it.id());
        let mut update = self.as_inviter(client).await?;
        update.cancel = Some(id.clone());
        client.update_network(&update).await?;
        output.done(&json!({"cancelled": id}), |to| {
            writeln!(to, "cancelled the code {id}; nodes that used it stay")
        })
    }

    /// Only the network's key changes groups, so it signs those of the code.
    async fn sign_groups(
        &self,
        client: &Client,
        ticket: &Ticket,
        uses: u32,
    ) -> Result<(), Failure> {
        if self.group.is_empty() {
            return Ok(());
        }
        let (key, population) = (
            self.key.load(client).await?,
            Population::read(client).await?,
        );

        let mut amend = NetworkAmend::default();
        for group in &self.group {
            if self.label.as_deref().map(names::folded).as_ref() == Some(group) {
                return Err(Failure::usage(
                    "a machine and its group need different names",
                ));
            }
            check_group_name(client, &population, group).await?;
            amend.push(key.code_group(ticket, group, uses).encode());
        }
        Ok(client.amend_network(&amend).await?)
    }

    /// Begins an update that makes the node an inviter. It needs the key only the first time.
    async fn as_inviter(&self, client: &Client) -> Result<NetworkUpdate, Failure> {
        let me = client.welcome().id;
        let is_inviter = client.network().await?.inviter == Some(PeerName(me).to_string());
        let mut update = NetworkUpdate::default();
        if !is_inviter || self.key.key.is_some() {
            let key = self.key.load(client).await?;
            update.charter = Some(key.first_charter());
            update.permit = Some(key.permit(me).encode());
        }
        Ok(update)
    }
}

fn parse_label(text: &str) -> Result<String, String> {
    Invitation::check_label(text).map_err(|error| error.to_string())?;
    names::new_name(text).map_err(|error| error.to_string())?;
    Ok(text.to_owned())
}

/// Notes if the new machine gets a number. Errors: a group or an application has the name.
async fn check_label(client: &Client, label: &str) -> Result<(), Failure> {
    super::members::check_machine_name(client, label, None).await?;

    let machines = client.machines(false).await.unwrap_or_default().machines;
    if super::members::bearer_of(label, &machines).is_some() {
        note(
            "a machine has this name already; unless it uses this code, the new one gets a number",
        );
    }
    Ok(())
}

/// Draws a ticket for the node of `client`.
pub(super) fn draw(client: &Client) -> Result<Ticket, Failure> {
    let random = opus_keys::random_secret()?;
    Ok(Ticket {
        inviter: client.welcome().id,
        secret: *random.first_chunk().expect("a secret has 32 bytes"),
    })
}

/// Reads a time such as `7d` or `90 min`, as seconds.
pub(super) fn parse_lifetime(text: &str) -> Result<u64, &'static str> {
    // In lower case, `M` is a minute and not a month.
    let lifetime = humantime::parse_duration(&text.to_ascii_lowercase());
    match lifetime.map(|lifetime| lifetime.as_secs()) {
        Ok(seconds @ 1..=LIFETIME_S_MAX) => Ok(seconds),
        _ => Err("must be a time from 1s to 90d, with the unit s, m, h or d"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetime_has_a_unit_and_at_most_90_days() {
        for (text, seconds) in [
            ("1s", 1),
            (" 90 min ", 5_400),
            ("5M", 300),
            ("2 Hours", 7_200),
            ("1d 12h", 129_600),
            ("90d", LIFETIME_S_MAX),
        ] {
            assert_eq!(parse_lifetime(text), Ok(seconds), "{text}");
        }
        for text in ["", "7", "0s", "10ms", "-1d", "91d", "99999999999999999999d"] {
            assert!(parse_lifetime(text).is_err(), "{text}");
        }
    }
}

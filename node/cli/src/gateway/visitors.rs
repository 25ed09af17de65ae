//! `gateway invite`, `gateway visitors` and `gateway revoke`.

use opus_api::page::words::moment;
use opus_apps::pasted;
use opus_config::{GateUrl, wall_clock::since_1970};
use opus_ipc::{
    client::Client,
    message::gateways::{GatewayInvite, GatewayRevoke, GatewayVisitors, VisitorLine},
};
use opus_member::names::name_from;
use serde_json::json;

use crate::{
    exit::{Exit, Failure},
    output::{Output, duration, note, table},
    ticket::parse_lifetime,
};

#[derive(Debug, clap::Subcommand)]
pub(super) enum VisitorCommand {
    /// Print a link that gives one browser a login
    Invite {
        /// The URL of an entry with --login
        #[arg(value_parser = pasted::parse::<GateUrl>)]
        url: GateUrl,
        /// The visitor's name, which the server gets as Opus-Visitor
        #[arg(long, value_name = "NAME", value_parser = name_from)]
        label: String,
        /// The time for using the link, in s, m, h or d, up to 90d. The login lasts until `revoke`
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime, default_value = "7d")]
        expires: u64,
    },
    /// List the logins and the open links of a URL
    Visitors {
        /// The URL of an entry with --login
        #[arg(value_parser = pasted::parse::<GateUrl>)]
        url: GateUrl,
    },
    /// End all logins and links of a visitor, at all gateways of the URL
    Revoke {
        /// The URL of an entry with --login
        #[arg(value_parser = pasted::parse::<GateUrl>)]
        url: GateUrl,
        /// The visitor, as listed
        name: String,
    },
}

pub(super) async fn run(
    client: &Client,
    command: &VisitorCommand,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let now_s = since_1970().as_secs();
    match command {
        VisitorCommand::Invite {
            url,
            label,
            expires,
        } => {
            let mut params = GatewayInvite::default();
            params.url = url.to_string();
            params.label.clone_from(label);
            params.expires = now_s + expires;
            let link = client.call(&params).await?.link;

            let until = moment(params.expires, now_s);
            note(&format!(
                "this link is secret; it admits one browser as {label}, until {until}"
            ));
            let document =
                json!({"link": link, "url": params.url, "label": label, "expires": params.expires});
            output.done(&document, |to| writeln!(to, "{link}"))
        }
        VisitorCommand::Visitors { url } => {
            let lines = all_visitors(client, url).await?;
            let rows = lines.iter().map(|line| row(line, now_s));
            output.done(&lines, |to| {
                table(to, &["NAME", "INVITED", "BY", "STATE"], rows)
            })
        }
        VisitorCommand::Revoke { url, name } => {
            let mut params = GatewayRevoke::default();
            params.url = url.to_string();
            params.label.clone_from(name);
            client.call(&params).await?;
            output.done(&params, |to| {
                writeln!(to, "{name} can no longer visit {url}")
            })
        }
    }
}

async fn all_visitors(client: &Client, url: &GateUrl) -> Result<Vec<VisitorLine>, Failure> {
    let mut params = GatewayVisitors::default();
    params.url = url.to_string();
    let mut lines = Vec::new();
    loop {
        let page = client.call(&params).await?;
        if page.is_empty() {
            return Ok(lines);
        }
        lines.extend(page);
        params.skip = lines.len().try_into().unwrap_or(u32::MAX);
    }
}

fn row(line: &VisitorLine, now_s: u64) -> Vec<String> {
    let state = line.expires.map_or_else(
        || "logged in".to_owned(),
        |at_s| format!("link is open until {}", moment(at_s, now_s)),
    );
    let age_ms = now_s.saturating_sub(line.invited).saturating_mul(1_000);
    let invited = format!("{} ago", duration(age_ms));
    vec![line.label.clone(), invited, line.gateway.clone(), state]
}

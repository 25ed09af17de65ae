//! `gateway`: lists, adds and removes the entries through which clients reach services.

mod visitors;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use opus_apps::{PeerName, pasted};
use opus_config::{Gate, GateUrl};
use opus_ipc::{
    client::Client,
    message::{Check, NodeDoctor, NodeLimitSet, NodeStatus},
};
use opus_tls::AcmeOptions;
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::visitors::VisitorCommand;
use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    forward::access::AccessArgs,
    output::{Output, table, warn},
    share::lookup::is_private,
};

/// Longest wait for the first result from an ACME authority.
const CERTIFICATE_WAIT: Duration = Duration::from_secs(15);

/// Options of `gateway`.
#[derive(Debug, clap::Args)]
pub(super) struct GatewayArgs {
    #[command(subcommand)]
    command: Option<GatewayCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum GatewayCommand {
    /// Serve a service at a URL. For https without --cert, this accepts the terms of Let's Encrypt
    Add(Box<NewGateway>),
    /// Stop serving a URL
    Remove {
        /// The URL, as listed
        #[arg(value_parser = pasted::parse::<GateUrl>)]
        url: GateUrl,
    },
    #[command(flatten)]
    Visitor(VisitorCommand),
}

#[derive(Debug, clap::Args)]
struct NewGateway {
    /// The service, as NAME.OWNER or a local name
    app: String,
    #[arg(help = "http[s]://HOST[:PORT][/PATH], tls://HOST[:PORT] or IP:PORT; HOST may be *.NAME")]
    #[arg(value_parser = pasted::parse::<GateUrl>)]
    url: GateUrl,
    /// The one port of the service to which the URL leads [default: its present port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Serve only visitors with a link from `gateway invite`. Needs https, or the host localhost
    #[arg(long, conflicts_with = "public")]
    login: bool,
    /// Serve all visitors, even if the audience of the service is narrow
    #[arg(long)]
    public: bool,
    /// PEM file with the certificate chain. The node follows its changes
    #[arg(long, value_name = "FILE", requires = "cert_key")]
    cert: Option<PathBuf>,
    /// PEM file with the certificate's private key
    #[arg(long, value_name = "FILE", requires = "cert")]
    cert_key: Option<PathBuf>,
    /// Redirect the visitors of this host to the URL, such as those of www.example.org
    #[arg(long, value_name = "HOST")]
    redirect_from: Vec<String>,
    /// Keep the X-Forwarded headers of a proxy at these addresses
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    trusted_proxy: Vec<String>,
    /// Answer DNS for the host on port 53, and print the records that delegate it
    #[arg(long)]
    dns: bool,
    /// The other gateways of the host. Each of them must name this node too
    #[arg(long, value_name = "PEER", num_args = 1.., value_delimiter = ',')]
    with: Vec<String>,
    #[command(flatten)]
    acme: AcmeOptions,
    #[command(flatten)]
    access: AccessArgs,
}

/// Applies the subcommand, and lists the gateways.
pub(super) async fn gateway(
    global: &Global,
    args: &GatewayArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let mut deadline = Instant::now();
    if let Some(command) = &args.command {
        let (key, value) = match command {
            GatewayCommand::Add(new) => {
                deadline += CERTIFICATE_WAIT;
                let peers = super::audience::find_grantees(&client, &new.with).await?;
                let app = new.access.enter(&client, &new.app).await?;
                require_choice(&client, &app, new).await?;
                (
                    "gateway.add",
                    entry(&app, new, &peers).map_err(Failure::usage)?,
                )
            }
            GatewayCommand::Remove { url } => ("gateway.remove", url.to_string()),
            GatewayCommand::Visitor(command) => {
                return visitors::run(&client, command, output).await;
            }
        };
        let values = BTreeMap::from([(key.to_owned(), value)]);
        client.call(&NodeLimitSet { values }).await?;
    }
    let added = match &args.command {
        Some(GatewayCommand::Add(new)) => Some(new),
        Some(GatewayCommand::Remove { .. } | GatewayCommand::Visitor(_)) | None => None,
    };

    let checks = settled_checks(&client, added.map(|new| &new.url), deadline).await?;
    let (mut rows, mut documents) = (Vec::new(), Vec::new());
    for check in checks {
        let entry = check.name.trim_start_matches("gateway ");
        let (app, url) = entry.split_once('=').unwrap_or_default();
        let (cause, fix) = (check.cause.as_deref(), check.fix.as_deref());
        let ok = cause.is_none();
        documents.push(json!({"url": url, "app": app, "ok": ok, "cause": cause, "fix": fix}));
        rows.push([url, app, cause.unwrap_or("ok")].map(String::from).into());
        if let Some(fix) = fix {
            warn(&format!("{url} has a problem; {fix}"));
        }
    }

    let mut records = Vec::new();
    if let Some(new) = added.filter(|new| new.dns) {
        records = delegation(
            new,
            client.welcome().id,
            &client.call(&NodeStatus {}).await?.listen,
        );
        for document in documents
            .iter_mut()
            .filter(|document| document["url"] == new.url.to_string())
        {
            document["records"] = json!(records);
        }
    }
    output.done(&documents, |to| {
        table(to, &["URL", "APP", "STATE"], rows.into_iter())?;
        if !records.is_empty() {
            writeln!(
                to,
                "\nAdd these records, and those of the other gateways, to the parent zone:"
            )?;
        }
        records
            .iter()
            .try_for_each(|record| writeln!(to, "{record}"))
    })
}

/// Errors: the audience is narrow, and neither an option nor an existing entry says who may visit.
async fn require_choice(client: &Client, app: &str, new: &NewGateway) -> Result<(), Failure> {
    if new.login || new.public || !is_private(client, app).await {
        return Ok(());
    }

    let name = format!("gateway {app}={}", new.url);
    let checks = settled_checks(client, None, Instant::now()).await?;
    if checks.iter().any(|check| check.name == name) {
        return Ok(());
    }
    let message = format!(
        "{} has a narrow audience, but everyone could visit {}",
        new.app, new.url
    );
    Err(Failure::usage(message).help("add --login for invited visitors, or --public for all"))
}

/// The checks of all entries, as soon as the `added` one awaits nothing.
async fn settled_checks(
    client: &Client,
    added: Option<&GateUrl>,
    deadline: Instant,
) -> Result<Vec<Check>, Failure> {
    let is_pending = |check: &Check| {
        check.ok
            && check.cause.is_some()
            && added.is_some_and(|url| check.name.ends_with(&format!("={url}")))
    };

    loop {
        let mut checks = client.call(&NodeDoctor {}).await?;
        checks.retain(|check| check.name.starts_with("gateway "));
        if Instant::now() >= deadline || !checks.iter().any(is_pending) {
            return Ok(checks);
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// The records that make `node`, with these multiaddresses, a name server of the entry's hosts.
fn delegation(new: &NewGateway, node: opus_core::NodeId, addresses: &[String]) -> Vec<String> {
    let direct = addresses
        .iter()
        .filter(|address| !address.contains("/p2p-circuit"));
    let ips = opus_runtime::widest_ips(
        direct.filter_map(|address| address.split('/').nth(2)?.parse().ok()),
    );

    let mut records = Vec::new();
    for host in [&new.url.host].into_iter().chain(&new.redirect_from) {
        // The parent zone has other records too, so it lists the gateways itself.
        let mut server = format!("{host}.");
        if !new.url.host.ends_with(&format!(".{host}")) {
            server = opus_gateway::names::server_name(node, host);
            records.push(format!("{host}. IN NS {server}"));
        }
        for ip in &ips {
            records.push(format!(
                "{server} IN {} {ip}",
                if ip.is_ipv4() { "A" } else { "AAAA" }
            ));
        }
    }
    records
}

/// The entry in the syntax of the setting. Errors: the options do not fit the URL.
fn entry(app: &str, new: &NewGateway, peers: &[PeerName]) -> Result<String, String> {
    let mut gate: Gate = format!("{app}={}", new.url).parse()?;
    // The node has another working directory.
    let absolute = |path: &PathBuf| {
        let absolute = std::path::absolute(path).unwrap_or_else(|_| path.clone());
        absolute.display().to_string()
    };
    let list = |values: &[String]| (!values.is_empty()).then(|| values.join(" "));
    let peers: Vec<_> = peers.iter().map(PeerName::to_string).collect();
    for (name, value) in [
        ("port", new.port.map(|port| port.to_string())),
        ("login", new.login.then(|| "on".to_owned())),
        ("public", new.public.then(|| "on".to_owned())),
        (
            "redirect-from",
            list(&new.redirect_from).map(|hosts| hosts.to_lowercase()),
        ),
        ("trusted-proxy", list(&new.trusted_proxy)),
        ("dns", new.dns.then(|| "on".to_owned())),
        ("with", list(&peers)),
        ("cert", new.cert.as_ref().map(absolute)),
        ("cert-key", new.cert_key.as_ref().map(absolute)),
        ("acme-contact", new.acme.contact.clone()),
        ("acme-cache", new.acme.cache.as_ref().map(absolute)),
        ("acme-directory", new.acme.directory.clone()),
        ("acme-root", new.acme.root.as_ref().map(absolute)),
    ] {
        gate.options.extend(value.map(|it| (name.to_owned(), it)));
    }
    gate.to_string().parse().map(|it: Gate| it.to_string())
}

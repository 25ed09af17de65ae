//! Three gateways for one name, with real resolvers and Pebble as the authority.
//!
//! The host `root` has the parent zone, `ca` the authority, and `v` the visitors. These are 10, 60
//! and 120 ms from the gateways.

use std::{
    fmt::{self, Write as _},
    fs,
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::json;
use tokio::{
    process::Child,
    time::{Instant, sleep},
};

use super::{add_host, daemon, deploy, require, retry, self_sign, shell, start};
use crate::{Bed, Fault, bed::directory};

const BIND: &str = "/usr/sbin/named";
const UNBOUND: &str = "/usr/sbin/unbound";
const NAME: &str = "www.site.test";
const GATEWAYS: [&str; 3] = ["p1", "p2", "p3"];
const VISITS: usize = 40;
/// The resolvers' own limit for their caches.
const DAY_S: u32 = 86_400;

/// A name server on loopback.
struct Resolver {
    port: u16,
    _process: Child,
}

#[derive(Default)]
struct FailedVisit {
    /// When it began, after the gateway's death.
    at: Duration,
    cause: String,
}

impl fmt::Display for FailedVisit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a visit failed after {:?}: {}", self.at, self.cause)
    }
}

/// Returns the time from a gateway's death to the last visit that fails.
pub(in crate::cases) async fn three(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    require(&[BIND, UNBOUND])?;
    start(bed, &[5, 30, 60]).await?;
    for host in ["root", "ca", "v"] {
        add_host(bed, host, 0)?;
    }
    deploy(bed).await?;

    let records = add_all(bed, "http", "").await?;
    let _root = start_root(bed, &records).await?;
    // Unbound chooses at random, so each validation may arrive at any gateway.
    let of_authority = start_resolver(bed, "ca", UNBOUND, 53, 0).await?;
    let _pebble = start_pebble(bed, &of_authority).await?;
    let ca = bed.net.address("ca", true)?;
    add_all(
        bed,
        "https",
        &format!(" --acme-directory https://{ca}/dir --acme-root ../ca/server.pem"),
    )
    .await?;
    for host in GATEWAYS {
        retry(bed, "v", &request_to(bed.net.address(host, true)?)).await?;
    }
    let failed = bed.logged("failed to obtain");
    ensure!(failed.is_empty(), "a validation failed for {failed:?}");

    let (bind, unbound) = tokio::try_join!(
        count_near(bed, BIND, 5_301),
        count_near(bed, UNBOUND, 5_302)
    )?;
    let result = format!("nearest: {bind} of {VISITS} with BIND, {unbound} with Unbound");
    ensure!(bind * 100 >= VISITS * 80, result);
    bed.note(result);

    let bind = start_resolver(bed, "v", BIND, 5_303, DAY_S).await?;
    let unbound = start_resolver(bed, "v", UNBOUND, 5_304, DAY_S).await?;
    visit(bed, &unbound).await?;
    // The worst case: the answer in the cache is new.
    let cached = visit(bed, &bind).await?;
    let victim = GATEWAYS.into_iter().find(|host| {
        bed.net
            .address(host, true)
            .is_ok_and(|ip| ip.to_string() == cached)
    });
    bed.net
        .fault(victim.context("the address is no gateway's")?, Fault::Cut)?;

    let (bind, unbound) = tokio::join!(
        last_failure(bed, &bind, 2 * limit),
        last_failure(bed, &unbound, 2 * limit)
    );
    let last = bind.at.max(unbound.at);
    ensure!(last < limit, "with BIND {bind}; with Unbound {unbound}");
    bed.ensure_no_ban()?;
    Ok(last)
}

/// Adds the entry at all gateways at once. Returns the records that they print.
async fn add_all(bed: &mut Bed, scheme: &str, flags: &str) -> anyhow::Result<String> {
    let mut line =
        format!("gateway add site {scheme}://{NAME}{flags} --socket socket --dns --with");
    for host in GATEWAYS {
        write!(
            line,
            " {}",
            bed.status(host)
                .await
                .context("a gateway is silent")?
                .peer_id
        )?;
    }

    let [first, second, third] = GATEWAYS.map(|host| bed.opus(host, &line));
    let printed = <[String; 3]>::from(tokio::try_join!(first, second, third)?).concat();
    Ok(printed
        .split_inclusive('\n')
        .filter(|line| line.contains(" IN "))
        .collect())
}

async fn start_root(bed: &Bed, records: &str) -> anyhow::Result<Child> {
    let ip = bed.net.address("root", true)?;
    let hints = format!(". 3600 IN NS root.\nroot. 3600 IN A {ip}\n");
    fs::write(directory("root").join("hints"), &hints)?;
    fs::write(
        directory("root").join("zone"),
        format!("$TTL 3600\n. IN SOA root. root. 1 3600 600 86400 60\n{hints}{records}"),
    )?;

    let server = start_bind(
        bed,
        "root",
        53,
        "recursion no;",
        "type primary; file \"zone\";",
    )?;
    retry(bed, "v", &format!("dig @{ip} . SOA | grep NOERROR")).await?;
    Ok(server)
}

fn start_bind(
    bed: &Bed,
    host: &str,
    port: u16,
    options: &str,
    root_zone: &str,
) -> anyhow::Result<Child> {
    let config = format!(
        "options {{ listen-on port {port} {{ any; }}; pid-file none; session-keyfile none;
            dnssec-validation no; {options} }};
        controls {{ }};
        zone \".\" {{ {root_zone} }};"
    );
    fs::write(directory(host).join(format!("{port}.conf")), config)?;
    daemon(bed, host, &format!("{BIND} -4 -g -n 1 -c {port}.conf"))
}

async fn start_resolver(
    bed: &Bed,
    host: &str,
    program: &str,
    port: u16,
    ttl_max_s: u32,
) -> anyhow::Result<Resolver> {
    let process = if program == BIND {
        start_bind(
            bed,
            host,
            port,
            &format!("max-cache-ttl {ttl_max_s};"),
            "type hint; file \"../root/hints\";",
        )?
    } else {
        let config = format!(
            "server: port: {port} do-ip6: no username: '' chroot: '' directory: '' pidfile: ''
            use-syslog: no module-config: iterator root-hints: ../root/hints
            local-zone: test. nodefault cache-max-ttl: {ttl_max_s}\n"
        );
        fs::write(directory(host).join(format!("{port}.conf")), config)?;
        daemon(bed, host, &format!("{UNBOUND} -d -c {port}.conf"))?
    };

    retry(
        bed,
        host,
        &format!("dig -p {port} @127.0.0.1 . SOA | grep NOERROR"),
    )
    .await?;
    Ok(Resolver {
        port,
        _process: process,
    })
}

async fn start_pebble(bed: &Bed, resolver: &Resolver) -> anyhow::Result<Child> {
    self_sign(bed, "ca").await?;
    let config = json!({"pebble": {
        "listenAddress": ":443",
        "managementListenAddress": "127.0.0.1:15000",
        "certificate": "server.pem",
        "privateKey": "server.key",
        "tlsPort": 443,
    }});
    fs::write(directory("ca").join("pebble.json"), config.to_string())?;

    let line = format!(
        "env PEBBLE_VA_SLEEPTIME=2 PEBBLE_WFE_NONCEREJECT=0 pebble -config pebble.json \
         -dnsserver 127.0.0.1:{}",
        resolver.port
    );
    let pebble = daemon(bed, "ca", &line)?;
    retry(
        bed,
        "ca",
        "curl -fksS -o root.pem https://127.0.0.1:15000/roots/0",
    )
    .await?;
    Ok(pebble)
}

/// The visits that reach the nearest gateway. A short cache gives each a lookup of its own.
async fn count_near(bed: &Bed, program: &str, port: u16) -> anyhow::Result<usize> {
    let resolver = start_resolver(bed, "v", program, port, 1).await?;
    let nearest = bed.net.address(GATEWAYS[0], true)?.to_string();
    let mut count = 0;
    for _ in 0..VISITS {
        count += usize::from(visit(bed, &resolver).await? == nearest);
        sleep(Duration::from_secs(1)).await;
    }
    Ok(count)
}

/// Visits for `span`.
async fn last_failure(bed: &Bed, resolver: &Resolver, span: Duration) -> FailedVisit {
    let (begun, mut last) = (Instant::now(), FailedVisit::default());
    while begun.elapsed() < span {
        let at = begun.elapsed();
        if let Err(error) = visit(bed, resolver).await {
            let cause = format!("{error:#}");
            last = FailedVisit { at, cause };
        }
        sleep(Duration::from_millis(500)).await;
    }
    last
}

/// Returns the address of the gateway that has served the page.
async fn visit(bed: &Bed, resolver: &Resolver) -> anyhow::Result<String> {
    // Two attempts, as in the C library. dig reports a first one that times out before the answer.
    let lookup = format!("dig +short +tries=2 -p {} @127.0.0.1 {NAME}", resolver.port);
    let printed = shell(bed, "v", &lookup).await?;
    let ip = printed.lines().last().context("the name has no address")?;

    shell(bed, "v", &request_to(ip.parse()?)).await?;
    Ok(ip.to_owned())
}

fn request_to(ip: std::net::IpAddr) -> String {
    format!(
        "curl -sSm 3 --cacert ../ca/root.pem --resolve {NAME}:443:{ip} https://{NAME} \
         | grep -x page"
    )
}

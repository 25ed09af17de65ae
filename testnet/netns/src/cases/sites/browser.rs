//! Chromium loads a page of 60 assets at 80 ms, from a gateway and from nginx on the same host.

use std::{fmt::Write as _, fs, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::{Bench, Chromium, noise};
use tokio::time::sleep;

use super::{OWNER, add_host, daemon, deploy, require, retry, self_sign, shell, start};
use crate::{Bed, bed::directory};

const NGINX: &str = "/usr/sbin/nginx";
const NGINX_CONFIG: &str = "
    daemon off; master_process off; user root; pid pid;
    events {}
    http {
        include /etc/nginx/mime.types; access_log off; gzip on; gzip_types *;
        client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
        uwsgi_temp_path temp; scgi_temp_path temp;
        server {
            listen 8443 ssl http2; ssl_protocols TLSv1.3; root ../a1/www;
            ssl_certificate server.pem; ssl_certificate_key server.key;
            expires -1;
            location ~ -1f3c9b2e { expires max; }
        }
    }";
const ROUNDS: usize = 7;

/// Returns the median time of a new visitor at the gateway.
pub(in crate::cases) async fn page(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    require(&[NGINX])?;
    start(bed, &[0]).await?;
    add_host(bed, "v", 40)?;
    write_site()?;
    deploy(bed).await?;

    let ip = bed.net.address("p1", true)?;
    self_sign(bed, "p1").await?;
    fs::write(directory("p1").join("nginx.conf"), NGINX_CONFIG)?;
    let _nginx = daemon(
        bed,
        "p1",
        &format!("{NGINX} -p $PWD -c nginx.conf -e stderr"),
    )?;
    let files = "--cert server.pem --cert-key server.key";
    bed.opus(
        "p1",
        &format!("gateway add site https://{ip} {files} --socket socket"),
    )
    .await?;
    retry(bed, "v", &format!("curl -fksS https://{ip}:8443")).await?;

    // Chromium caches nothing from a server whose certificate has an error.
    let script = "openssl pkey -in server.key -pubout -outform der | openssl sha256 -binary|base64";
    let trust = format!(
        "--ignore-certificate-errors-spki-list={}",
        shell(bed, "p1", script).await?
    );
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let own = visit_twice(bed, &format!("https://{ip}/"), &trust).await?;
        rounds.push([
            own,
            visit_twice(bed, &format!("https://{ip}:8443/"), &trust).await?,
        ]);
    }

    let median = |server: usize, visit: usize| {
        let mut times: Vec<_> = rounds.iter().map(|round| round[server][visit]).collect();
        times.sort();
        times[ROUNDS / 2]
    };
    for (visit, visitor) in ["new", "returning"].into_iter().enumerate() {
        let (own, nginx) = (median(0, visit), median(1, visit));
        let result = format!("{visitor}: {own:.0?}, nginx {nginx:.0?}");
        ensure!(own.div_duration_f64(nginx) <= 1.1, "{result}; {rounds:.0?}");
        bed.note(result);
    }
    Ok(median(0, 0))
}

/// Scripts and styles have a hash in their names, and images have none. Each has about 20 kB.
fn write_site() -> anyhow::Result<()> {
    let www = directory(OWNER).join("www");
    let mut page = "<!doctype html><link rel=icon href=data:,>".to_owned();
    for (number, bytes) in noise(60 * 4_400).chunks(4_400).enumerate() {
        let (name, text) = match number / 20 {
            0 => (format!("{number}-1f3c9b2e.css"), format!("/*{bytes:?}*/")),
            1 => (format!("{number}-1f3c9b2e.js"), format!("/*{bytes:?}*/")),
            _ => (
                format!("{number}.svg"),
                format!("<svg xmlns='http://www.w3.org/2000/svg'><!--{bytes:?}--></svg>"),
            ),
        };
        match number / 20 {
            0 => write!(page, "<link rel=stylesheet href={name}>")?,
            1 => write!(page, "<script defer src={name}></script>")?,
            _ => write!(page, "<img src={name}>")?,
        }
        fs::write(www.join(name), text)?;
    }
    Ok(fs::write(www.join("index.html"), page)?)
}

/// The times until the load event in a new browser: with an empty cache, and with a full one.
async fn visit_twice(bed: &Bed, url: &str, flag: &str) -> anyhow::Result<[Duration; 2]> {
    let bench = Bench::new("opus-node");
    let mut browser = Chromium::start_by(&bench, bed.program("v", "sh".as_ref())?, &[flag]).await;
    let mut times = [Duration::ZERO; 2];
    for time in &mut times {
        // The browser's own start and its writes to the cache would count otherwise.
        sleep(Duration::from_secs(2)).await;
        browser.load(url).await;
        let loaded = browser
            .eval(
                "performance.getEntriesByType('resource').filter(a => a.responseStatus == 200)\
                 .length",
            )
            .await;
        ensure!(loaded == 60, "{url}: {loaded} assets");

        let entry = browser
            .eval("performance.getEntriesByType('navigation')[0].toJSON()")
            .await;
        ensure!(entry["nextHopProtocol"] == "h2", "{entry}");
        *time = Duration::from_secs_f64(entry["domComplete"].as_f64().context("no time")? / 1e3);
        browser
            .call("Page.navigate", serde_json::json!({"url": "about:blank"}))
            .await;
    }
    Ok(times)
}

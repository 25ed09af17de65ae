//! Everyday programs, by name: through the device, through `proxy`, and through `forward`.

use std::{fs, io::ErrorKind::ConnectionRefused, net::Ipv4Addr, time::Duration};

use anyhow::ensure;
use opus_harness::noise;
use opus_ipc::message::NodeStatus;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::Instant,
};

use super::office::{
    self, KIOSK, LAPTOP, NAS, PRINTER, connect_to, eventually, fails, get, serve, sh,
};
use crate::{
    Bed,
    bed::{ask, directory},
    cases::{
        MB,
        operators::guide::SERVER,
        ssh::{OPTIONS, start_sshd},
        town::setup::command,
    },
    traffic::CheckedStream,
};

/// Debian's servers refuse to run as root.
const SERVERS: &str = r#"
bin=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1); user="unshare --map-user=1000 --map-group=1000"
$user $bin/initdb --no-sync --username=guest db >/dev/null
echo "host all guest $LAPTOP/32 trust" >db/pg_hba.conf
$user $bin/postgres -D db -h 0.0.0.0 -k '' -c shared_buffers=1MB >/dev/null 2>&1 &
printf 'server:\n interface: 0.0.0.0\n access-control: 10.0.0.0/8 allow\n username: ""\n chroot: ""
 pidfile: ""\n local-zone: "." static
 local-data: "printer.office. A 192.168.1.12"\n' >unbound.conf
/usr/sbin/unbound -d -c unbound.conf >/dev/null 2>&1 &
git init -q repo; cp file repo; git -C repo add .
git -C repo -c user.name=a -c user.email=a@b commit -qm a
"#;
const CHROMIUM: &str = "chromium --headless --no-sandbox --disable-gpu --no-first-run --dump-dom \
                        --disable-background-networking --disable-dev-shm-usage";

/// Returns the time of all clients through the device.
pub(in crate::cases) async fn everyday(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    office::open(bed).await?;
    start_sshd(bed, NAS)?;
    serve(bed, NAS, Ipv4Addr::UNSPECIFIED, 80)?;
    fs::write(directory(NAS).join("file"), noise(3 * MB))?;
    command(bed, NAS, "allow laptop 7000 80 5432 53/udp").await?;
    without_root(bed).await?;

    office::turn_on(bed, NAS).await?;
    let laptop = office::turn_on(bed, LAPTOP).await?;
    sh(bed, NAS, &SERVERS.replace("$LAPTOP", &laptop)).await?;
    eventually("postgres runs", async || {
        office::connect(bed, 5_432).await.is_ok()
    })
    .await?;

    let began = Instant::now();
    let (ssh, nas) = (format!("ssh -p7000 {}", OPTIONS.join(" ")), directory(NAS));
    let nas = nas.display();
    let seen = format!("a1 {laptop}");
    for (script, expected) in [
        (
            format!("{ssh} guest@nas.opus 'echo $SSH_CLIENT'"),
            &laptop[..],
        ),
        (
            format!("rsync -e '{ssh}' guest@nas.opus:{nas}/file .; cmp file {nas}/file"),
            "",
        ),
        (
            format!("GIT_SSH_COMMAND='{ssh}' git clone -q guest@nas.opus:{nas}/repo; ls repo"),
            "file",
        ),
        (
            "psql -h nas.opus -U guest -Atc 'select inet_client_addr()' postgres".into(),
            &laptop,
        ),
        ("dig +short @nas.opus printer.office".into(), "192.168.1.12"),
        (format!("{CHROMIUM} http://nas.opus"), &seen),
    ] {
        let output = sh(bed, LAPTOP, &script).await?;
        ensure!(output.contains(expected), "{script}: {output}");
    }
    let took = began.elapsed();

    services(bed).await?;
    let open = connect_to(bed, LAPTOP, "nas.opus", 80).await?;
    command(bed, SERVER, "expel laptop --yes").await?;
    CheckedStream::new(open)
        .reset(Duration::from_secs(5))
        .await?;
    Ok(took)
}

/// No machine has a device yet.
async fn without_root(bed: &Bed) -> anyhow::Result<()> {
    serve(bed, PRINTER, Ipv4Addr::UNSPECIFIED, 80)?;
    command(bed, NAS, "allow laptop 192.168.1.12").await?;
    command(
        bed,
        LAPTOP,
        "reach 192.168.1.0/24 --via nas --as 10.9.1.0/24",
    )
    .await?;
    command(bed, LAPTOP, "forward nas 8080:80 --keep").await?;
    office::spawn(bed, LAPTOP, "proxy")?;
    eventually("the proxy listens", async || {
        bed.connect(LAPTOP, 1_080).is_ok()
    })
    .await?;

    let (nas, printer) = ("a1 192.168.1.11", "a2 192.168.1.11");
    ensure!(get(bed, LAPTOP, "localhost:8080").await? == nas);
    command(bed, LAPTOP, "shares stop nas").await?;
    for proxy in [
        "-x socks5h://localhost:1080",
        "-x localhost:1080",
        "-px localhost:1080",
    ] {
        let both = get(bed, LAPTOP, &format!("{proxy} NAS.opus.internal 10.9.1.12")).await?;
        ensure!(both == [nas, printer].concat(), "{proxy}: {both}");
        for refused in [
            "nas.opus:81",
            "kiosk.opus",
            "nobody.opus",
            "localhost:1080",
            "127.0.0.1",
        ] {
            let reply = get(bed, LAPTOP, &format!("{proxy} --noproxy '' {refused}")).await;
            ensure!(reply.is_err(), "{proxy} leads to {refused}");
        }
    }

    cut_download_fails(bed).await?;

    let jump = format!(
        "ssh -p7000 {} -oProxyCommand=\"$OPUS forward %h -:%p\"",
        OPTIONS.join(" ")
    );
    ensure!(sh(bed, LAPTOP, &format!("{jump} guest@nas.opus whoami")).await? == "guest");
    let pac = get(bed, LAPTOP, "localhost:1080/proxy.pac").await?;
    ensure!(
        pac.contains("'.opus'") && pac.contains("'10.9.1.0'"),
        "{pac}"
    );
    for proxy in ["socks5", "http"] {
        let page = format!("{CHROMIUM} --proxy-server={proxy}://localhost:1080 http://nas.opus");
        ensure!(sh(bed, LAPTOP, &page).await?.contains(nas), "{page}");
    }
    Ok(())
}

/// A response without a length ends with its connection, so only a reset shows the cut.
async fn cut_download_fails(bed: &Bed) -> anyhow::Result<()> {
    let listener = bed.listen(NAS, 82)?;
    command(bed, NAS, "allow laptop 82").await?;
    let server = async {
        let (mut stream, _) = listener.accept().await?;
        stream.read_u8().await?;
        stream
            .write_all(b"HTTP/1.0 200 OK\r\n\r\nthe first part")
            .await?;
        let part = directory(LAPTOP).join("part");
        eventually("a part arrives", async || part.exists()).await?;
        command(bed, NAS, "allow laptop 82 --remove")
            .await
            .map(|_| stream)
    };

    let (server, client) = tokio::join!(
        server,
        get(bed, LAPTOP, "-N -o part -x localhost:1080 nas.opus:82")
    );
    ensure!(client.is_err(), "a cut download passes as complete");
    server.map(drop)
}

/// Servers on loopback, whose shares have the machine's name and another one.
async fn services(bed: &Bed) -> anyhow::Result<()> {
    for port in [8_080, 8_081, 8_083] {
        serve(bed, NAS, Ipv4Addr::LOCALHOST, port)?;
    }
    serve(bed, NAS, Ipv4Addr::UNSPECIFIED, 8_082)?;
    command(
        bed,
        NAS,
        "share 81:8080 8082 8083 --name nas --to kiosk --keep",
    )
    .await?;
    command(bed, NAS, "share 80:8081 --name wiki --to laptop --keep").await?;
    command(bed, NAS, "allow laptop 8082").await?;
    office::turn_on(bed, KIOSK).await?;

    for host in [LAPTOP, KIOSK] {
        let knows = async || {
            let list = command(bed, host, "reach --json").await.unwrap_or_default();
            list.contains("\"wiki\"") && list.matches("\"nas.").count() >= 2
        };
        eventually("both services have names", knows).await?;
    }
    eventually("wiki.opus resolves", async || {
        office::resolve("wiki.opus").is_ok()
    })
    .await?;
    for (host, url) in [
        (LAPTOP, "wiki.opus"),
        (LAPTOP, "nas.opus:80"),
        (KIOSK, "nas.opus:81"),
        (KIOSK, "nas.opus:8082"),
    ] {
        get(bed, host, url).await?;
    }
    doctor_knows_the_share(bed).await?;
    sh(bed, LAPTOP, "ping -c 1 -W 20 wiki.opus").await?;
    for (host, server, port) in [
        (KIOSK, "wiki.opus", 80),
        (KIOSK, "nas.opus", 80),
        (LAPTOP, "nas.opus", 81),
        (LAPTOP, "nas.opus", 8_082),
    ] {
        fails(connect_to(bed, host, server, port), ConnectionRefused).await?;
    }

    let by_id = format!("{}.opus 0:8082", ask(NAS, &NodeStatus {}).await?.peer_id);
    for (host, line) in [
        (LAPTOP, &by_id[..]),
        (LAPTOP, "nas 0:8082"),
        (LAPTOP, "nas.opus 0:81 0:8082"),
        (KIOSK, "wiki.opus 0:80"),
    ] {
        let exit = sh(bed, host, &format!("$OPUS forward {line} || echo $?")).await?;
        ensure!(exit == "4", "forward {line}: {exit}");
    }
    command(bed, KIOSK, "forward nas 9000:81 --keep").await?;
    command(bed, NAS, "shares stop nas").await?;
    command(bed, KIOSK, "forward nas 9000:22 --keep")
        .await
        .map(drop)
}

/// Both servers listen on loopback, and the machine's share has only the first under its own port.
async fn doctor_knows_the_share(bed: &Bed) -> anyhow::Result<()> {
    command(bed, NAS, "allow laptop 8083").await?;
    let check = office::check(NAS, "allow").await?;
    ensure!(check.as_ref().is_some_and(|check| check.ok), "{check:?}");

    command(bed, NAS, "allow laptop 8080").await?;
    office::explains(NAS, "allow", "port 8080 is allowed, but its server").await?;
    let removal = command(bed, NAS, "allow laptop 8080 8083 --remove");
    removal.await.map(drop)
}

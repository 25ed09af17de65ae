//! Asks the kernel about listening sockets and their processes. Servers notice none of this.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read},
    net::{IpAddr, SocketAddr},
    os::unix::net::UnixDatagram,
    path::Path,
};

use rustix::io::Errno;
use socket2::SockRef;
use tokio::{net::TcpSocket, task::spawn_blocking};

use super::diag::list_listeners;

/// The state of a listener in `/proc/net/tcp`.
const TCP_LISTEN: &str = "0A";
/// Descriptors of a process that are searched for a listener. Servers open it early.
const DESCRIPTORS_MAX: usize = 256;
/// The kernel's task flags `PF_EXITING` and `PF_SIGNALED`.
const FLAGS_EXITING: u64 = 0x404;
/// SIGKILL in a set of signals. The kernel turns other fatal signals into it.
const SIGNAL_KILL: u64 = 1 << 8;

/// The listening TCP sockets or the bound UDP sockets of this machine.
#[derive(Debug)]
pub struct Listeners {
    is_udp: bool,
    /// The address and the inode of each.
    sockets: Vec<(SocketAddr, u64)>,
}

impl Listeners {
    /// Reads the kernel's list. `None`: this system has none.
    pub async fn read(is_udp: bool) -> Option<Self> {
        spawn_blocking(move || Self::read_blocking(is_udp))
            .await
            .ok()?
    }

    fn read_blocking(is_udp: bool) -> Option<Self> {
        if !is_udp && let Some(sockets) = list_listeners() {
            return Some(Self { is_udp, sockets });
        }
        Self::read_proc(is_udp)
    }

    fn read_proc(is_udp: bool) -> Option<Self> {
        let path = if is_udp {
            "/proc/net/udp"
        } else {
            "/proc/net/tcp"
        };
        let tables = [
            Some(File::open(path).ok()?),
            File::open(format!("{path}6")).ok(),
        ];
        let mut sockets = Vec::new();
        for table in tables.into_iter().flatten() {
            let lines = BufReader::new(table).lines().map_while(Result::ok).skip(1);
            // Listeners come first, and any number of connections may follow.
            let lines =
                lines.take_while(|it| is_udp || it.split_whitespace().nth(3) == Some(TCP_LISTEN));
            sockets.extend(lines.filter_map(|line| parse_socket(&line)));
        }
        Some(Self { is_udp, sockets })
    }

    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.sockets.iter().map(|(address, _)| *address)
    }

    /// The addresses of the sockets that the process `pid` holds.
    pub fn of_process(&self, pid: i32) -> Vec<SocketAddr> {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter();
        let links = files.flatten().flatten().map(|it| fs::read_link(it.path()));
        let links: Vec<_> = links.flatten().collect();
        let all = self.sockets.iter();
        let own = all.filter(|(_, inode)| links.contains(&format!("socket:[{inode}]").into()));
        own.map(|(address, _)| *address).collect()
    }

    /// The addresses of the sockets with this port, which may be unspecified.
    pub fn ips(&self, port: u16) -> impl Iterator<Item = IpAddr> {
        let sockets = self.sockets.iter().filter(move |(at, _)| at.port() == port);
        sockets.map(|(at, _)| at.ip())
    }

    /// The addresses of the server that is named by its `port` alone: those among the node's `own`
    /// with a socket, or else one other address of this machine.
    ///
    /// `is_settled`: the server is known to use `own`. While it is down, a socket elsewhere
    /// belongs to another program, and must not get its clients.
    pub fn find_server(&self, port: u16, own: &[IpAddr], is_settled: &mut bool) -> Vec<IpAddr> {
        let mut found = own.to_vec();
        found.retain(|&ip| self.accepts((ip, port).into()));
        *is_settled |= !found.is_empty();
        if !*is_settled {
            found.extend(self.ips(port).filter(|ip| !ip.is_unspecified()).min());
        }
        found
    }

    /// Whether a socket receives the clients of the local `address`.
    pub fn accepts(&self, address: SocketAddr) -> bool {
        self.inode(address).is_some()
    }

    fn inode(&self, address: SocketAddr) -> Option<u64> {
        let accepts = |ip: IpAddr| match (ip, address) {
            _ if !ip.is_unspecified() => ip == address.ip(),
            // The list does not show whether a socket is for IPv6 only.
            (IpAddr::V6(_), SocketAddr::V4(_)) => {
                self.is_udp || is_listening(address) != Some(false)
            }
            _ => ip.is_ipv4() == address.is_ipv4(),
        };
        let mut sockets = self.sockets.iter();
        let found = sockets.find(|(at, _)| at.port() == address.port() && accepts(at.ip()));
        found.map(|(_, inode)| *inode)
    }
}

/// Parses a line of `/proc/net/tcp`, where an address is hexadecimal words in native byte order.
fn parse_socket(line: &str) -> Option<(SocketAddr, u64)> {
    let mut fields = line.split_whitespace();
    let (ip, port) = fields.nth(1)?.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..ip.len()).step_by(8) {
        let word = u32::from_str_radix(ip.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ip = ip.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from));
    let address = SocketAddr::new(ip.ok()?.to_canonical(), u16::from_str_radix(port, 16).ok()?);
    Some((address, fields.nth(7)?.parse().ok()?))
}

/// Whether a socket of this machine listens at `address`, or `None` if that cannot be tested.
/// Unlike a connection, the test is invisible to the program.
pub(crate) fn is_listening(address: SocketAddr) -> Option<bool> {
    match bound(address) {
        Ok(_) => Some(false),
        Err(error) => (error.kind() == io::ErrorKind::AddrInUse).then_some(true),
    }
}

pub(crate) fn bound(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    if address.is_ipv6() && address.ip().is_unspecified() {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Errors: no program has a stream socket at `path`, or this process may not use it.
pub fn check_unix_listener(path: &str) -> io::Result<()> {
    // The kernel compares the types only after it has found a live socket.
    match UnixDatagram::unbound()?.connect(path) {
        Ok(()) => Err(Errno::PROTOTYPE.into()),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTOTYPE) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Finds the process with the TCP listener at `address`, and tries `likely` first. Only root sees
/// the descriptors of other users. Blocks.
pub(crate) fn find_process(address: SocketAddr, likely: Option<i32>) -> Option<i32> {
    let link = format!(
        "socket:[{}]",
        Listeners::read_blocking(false)?.inode(address)?
    );
    let all = fs::read_dir("/proc").ok()?.flatten();
    let all = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    likely.into_iter().chain(all).find(|pid| {
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten();
        let mut descriptors = descriptors.take(DESCRIPTORS_MAX).flatten();
        descriptors.any(|it| fs::read_link(it.path()).is_ok_and(|to| to == Path::new(&link)))
    })
}

/// Whether a process has neither begun to exit nor received a fatal signal. `None`: unknown.
pub(crate) fn is_running(pid: i32) -> Option<bool> {
    let mut stat = [0; 1_024];
    // The file of the whole process would add up the times of all its threads.
    let mut file = File::open(format!("/proc/{pid}/task/{pid}/stat")).ok()?;
    let length = file.read(&mut stat).ok()?;
    let after_name = stat[..length].rsplit(|&byte| byte == b')').next()?;
    // Fields 9 and 31 in proc_pid_stat(5).
    let mut fields = str::from_utf8(after_name).ok()?.split_ascii_whitespace();
    let flags: u64 = fields.nth(6)?.parse().ok()?;
    let pending: u64 = fields.nth(21)?.parse().ok()?;
    Some(flags & FLAGS_EXITING == 0 && pending & SIGNAL_KILL == 0)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{collections::BTreeSet, net::TcpListener, os::fd::OwnedFd, process::Command};

    use super::*;

    #[test]
    fn both_lists_of_the_kernel_name_the_same_listeners() {
        // They fill more than the first part of the kernel's reply.
        let bind = |_| TcpListener::bind("127.0.0.11:0").unwrap();
        let listeners: Vec<_> = (0..100).map(bind).collect();
        let own_ip = listeners[0].local_addr().unwrap().ip();

        let quick = list_listeners().unwrap();
        let slow = Listeners::read_proc(false).unwrap().sockets;

        let [quick, slow] = [quick, slow].map(|sockets| {
            let own = sockets.into_iter().filter(|(at, _)| at.ip() == own_ip);
            own.collect::<BTreeSet<_>>()
        });
        assert_eq!(quick.len(), listeners.len());
        assert_eq!(quick, slow);
    }

    #[test]
    fn finds_a_server_and_notices_its_kill_at_once() {
        let listener = TcpListener::bind("127.0.0.7:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut server = Command::new("sleep")
            .arg("10")
            .stdin(OwnedFd::from(listener))
            .spawn()
            .unwrap();
        let pid = i32::try_from(server.id()).unwrap();
        assert_eq!(find_process(address, None), Some(pid));
        assert_eq!(
            find_process(([127, 0, 0, 8], address.port()).into(), None),
            None
        );
        assert_eq!(is_running(pid), Some(true));
        server.kill().unwrap();
        // A process takes its signal an instant before it sets its flag.
        assert!((0..1_000).any(|_| is_running(pid) == Some(false)));
        server.wait().unwrap();
    }
}

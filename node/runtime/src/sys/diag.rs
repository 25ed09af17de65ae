//! Looks up and lists TCP listeners, and ends connections, with Linux's `sock_diag(7)`.
//!
//! A test with `bind` walks all closed connections of the port, and a busy server has thousands.
//! `/proc/net/tcp` walks the whole table of connections, which takes milliseconds even if empty.

use std::{
    io::Read,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use socket2::{Domain, Socket, Type};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const IPPROTO_TCP: u8 = 6;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const NLMSG_DONE: u16 = 3;
const TCPF_LISTEN: u32 = 1 << 10;

const FAMILIES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    IpAddr::V6(Ipv6Addr::UNSPECIFIED),
];

/// The kernel sends a list in parts of at most this size.
const PART_BYTES_MAX: usize = 32 << 10;

thread_local! {
    /// The kernel replies within the call that sends a request, so threads must not share this.
    static NETLINK: Option<Socket> = open();
}

/// Whether the kernel confirms a listener at the local `address`. Not every kernel can.
pub(crate) fn confirms_listener(address: SocketAddr) -> bool {
    NETLINK.with(|socket| {
        let mut reply = [0; 256];
        socket.as_ref().is_some_and(|mut socket| {
            socket.send(&request(address)).is_ok()
                && socket.read(&mut reply).is_ok()
                && reply[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes()
        })
    })
}

/// The address and the inode of each TCP listener. `None`: this kernel does not tell.
pub(crate) fn list_listeners() -> Option<Vec<(SocketAddr, u64)>> {
    let mut listeners = Vec::new();
    for any in FAMILIES {
        dump(any, TCPF_LISTEN, |message| {
            listeners.push(parse_socket(message)?);
            Some(())
        })?;
    }
    Some(listeners)
}

/// Ends all TCP connections with this local address, as `ss --kill` does. Needs `CAP_NET_ADMIN`.
///
/// On a kernel that cannot, each lasts until it sends its next segment.
pub fn abort_connections(address: Ipv4Addr) {
    let Some(socket) = open() else { return };
    for any in FAMILIES {
        dump(any, !TCPF_LISTEN, |message| {
            if parse_socket(message)?.0.ip() == address {
                let mut request = request((any, 0).into());
                request[4..6].copy_from_slice(&SOCK_DESTROY.to_ne_bytes());
                // The `inet_diag_sockid`.
                request[24..].copy_from_slice(&field::<48>(message, 20)?);
                drop(socket.send(&request));
            }
            Some(())
        });
    }
}

/// Passes each socket of one family in these `states` to `visit`.
fn dump(any: IpAddr, states: u32, mut visit: impl FnMut(&[u8]) -> Option<()>) -> Option<()> {
    let mut request = request((any, 0).into());
    request[6..8].copy_from_slice(&(NLM_F_REQUEST | NLM_F_DUMP).to_ne_bytes());
    request[20..24].copy_from_slice(&states.to_ne_bytes());

    // On the thread's socket, the rest of a failed list would answer the next request.
    let mut socket = open()?;
    socket.send(&request).ok()?;

    let mut part = vec![0; PART_BYTES_MAX];
    loop {
        let length = socket.read(&mut part).ok()?;
        let mut rest = &part[..length];

        while !rest.is_empty() {
            let length = usize::try_from(u32::from_ne_bytes(field(rest, 0)?)).ok()?;
            let message = rest.split_off(..length)?;
            match u16::from_ne_bytes(field(message, 4)?) {
                SOCK_DIAG_BY_FAMILY => visit(message)?,
                NLMSG_DONE if i32::from_ne_bytes(field(message, 16)?) == 0 => {
                    return Some(());
                }
                _ => return None,
            }
        }
    }
}

/// Reads an `nlmsghdr` and an `inet_diag_msg`.
fn parse_socket(message: &[u8]) -> Option<(SocketAddr, u64)> {
    let ip = match *message.get(16)? {
        AF_INET => IpAddr::from(field::<4>(message, 24)?),
        _ => IpAddr::from(field::<16>(message, 24)?).to_canonical(),
    };
    let port = u16::from_be_bytes(field(message, 20)?);
    let inode = u32::from_ne_bytes(field(message, 84)?);

    Some((SocketAddr::new(ip, port), inode.into()))
}

fn field<const BYTES: usize>(message: &[u8], offset: usize) -> Option<[u8; BYTES]> {
    message.get(offset..)?.first_chunk().copied()
}

fn open() -> Option<Socket> {
    if !cfg!(target_os = "linux") {
        return None;
    }
    let protocol = Some(NETLINK_SOCK_DIAG.into());
    let socket = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, protocol).ok()?;
    socket.set_nonblocking(true).ok()?;
    Some(socket)
}

/// An `nlmsghdr` and an `inet_diag_req_v2`. Only a listener matches their empty remote address.
fn request(address: SocketAddr) -> [u8; 72] {
    let mut request = [0; 72];
    request[..4].copy_from_slice(&72_u32.to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    request[16] = if address.is_ipv4() { AF_INET } else { AF_INET6 };
    request[17] = IPPROTO_TCP;
    request[24..26].copy_from_slice(&address.port().to_be_bytes());
    match address.ip() {
        IpAddr::V4(ip) => request[28..32].copy_from_slice(&ip.octets()),
        IpAddr::V6(ip) => request[28..44].copy_from_slice(&ip.octets()),
    }
    // `INET_DIAG_NOCOOKIE`: any socket at that address.
    request[64..].fill(0xff);
    request
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn confirms_only_a_socket_that_listens() {
        let listener = TcpListener::bind("127.0.0.9:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        assert!(confirms_listener(address));
        assert!(!confirms_listener(client.local_addr().unwrap()));
        assert!(!confirms_listener(([127, 0, 0, 10], address.port()).into()));
    }
}

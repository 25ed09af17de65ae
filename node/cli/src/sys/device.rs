//! The TUN device of `reach on` and its routes, on Linux.

use std::{io, net::Ipv4Addr, os::fd::AsFd};

use futures::TryStreamExt;
use opus_reach::Ipv4Net;
use opus_transport::net::addr::DEVICE;
use rtnetlink::{
    Handle, LinkUnspec, RouteMessageBuilder,
    packet_route::{
        AddressFamily,
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType},
    },
};
use tun_rs::DeviceBuilder;

/// A block, and the index of its device. Without one, it is unreachable.
pub(crate) type Route = (Ipv4Net, Option<u32>);

/// Marks our routes, so that they are found after a crash. No routing daemon has this number.
const PROTOCOL: u8 = 119;
/// Worse than the routes that network managers add. An unreachable route is worse still.
const METRIC: u32 = 30_000;
/// Packets that wait for the node. Thousands of connections may begin or end at once.
const QUEUE_LENGTH: u32 = 4_096;

/// Creates the device, which lasts until its last descriptor is closed. Also returns its index.
pub(crate) async fn create(address: Ipv4Addr, block: Ipv4Net) -> io::Result<(impl AsFd, u32)> {
    let device = DeviceBuilder::new()
        .name(DEVICE)
        .offload(true)
        .mtu(u16::MAX)
        .build_sync()?;
    let index = device.if_index()?;

    // The library's own calls would route a whole /8 for a moment, and fail in a user namespace.
    let link = LinkUnspec::new_with_ifindex(index).txqueuelen(QUEUE_LENGTH);
    let configure = async |handle: Handle| {
        handle.link().set(link.build()).execute().await?;
        let address = handle
            .address()
            .add_ip(index, address.into(), block.prefix_len());
        address.execute().await
    };
    with_netlink(configure).await?;
    Ok((device, index))
}

pub(crate) fn exists() -> bool {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
    socket.is_ok_and(|socket| rustix::net::netdevice::name_to_index(socket, DEVICE).is_ok())
}

/// Replaces our routes. One that stays is never absent.
pub(crate) async fn set_routes(routes: &[Route]) -> io::Result<()> {
    let change = async |handle: Handle| {
        for &(block, index) in routes {
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
                .destination_prefix(block.network(), block.prefix_len())
                .protocol(PROTOCOL.into())
                .priority(METRIC + u32::from(index.is_none()));
            let route = match index {
                Some(index) => route.output_interface(index).scope(RouteScope::Link),
                None => route.kind(RouteType::Unreachable),
            };
            handle.route().replace(route.build()).execute().await?;
        }

        let all = handle.route().dump().match_family(AddressFamily::Inet);
        let is_stale = |route: &RouteMessage| {
            route.header.protocol == RouteProtocol::from(PROTOCOL)
                && !routes.iter().any(|(block, _)| leads_to(route, *block))
        };
        let stale = all
            .execute()
            .try_filter(|it| std::future::ready(is_stale(it)));
        for route in stale.try_collect::<Vec<_>>().await? {
            handle.route().del(route).execute().await?;
        }
        Ok(())
    };
    with_netlink(change).await
}

async fn with_netlink(
    change: impl AsyncFnOnce(Handle) -> Result<(), rtnetlink::Error>,
) -> io::Result<()> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    tokio::select! {
        changed = change(handle) => changed.map_err(io::Error::other),
        _ = connection => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

fn leads_to(route: &RouteMessage, block: Ipv4Net) -> bool {
    let destination = RouteAttribute::Destination(RouteAddress::Inet(block.network()));
    route.header.destination_prefix_length == block.prefix_len()
        && route.attributes.contains(&destination)
}

//! Socket options that depend on the operating system.

use std::{
    os::fd::{AsRawFd, RawFd},
    time::Duration,
};

use opus_congestion::PacketTotals;

/// Names a socket while it is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SocketId(RawFd);

/// The kernel's measurements of a TCP connection.
pub(crate) struct TcpCounts {
    pub(crate) packets: PacketTotals,
    pub(crate) rtt_min: Duration,
    pub(crate) rtt: Duration,
}

impl SocketId {
    pub(crate) fn of(socket: &impl AsRawFd) -> Self {
        Self(socket.as_raw_fd())
    }

    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "no library in use reads `TCP_INFO`")]
    pub(crate) fn tcp_counts(self) -> Option<TcpCounts> {
        let mut length = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).ok()?;
        // SAFETY: all fields are integers, and the kernel writes at most `length` bytes.
        let info = unsafe {
            let mut info: libc::tcp_info = std::mem::zeroed();
            let (level, name, value) = (libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast());
            (libc::getsockopt(self.0, level, name, value, &raw mut length) == 0).then_some(info)?
        };

        // The peer reports a repair that was needless. An old kernel leaves the newer fields 0.
        let lost = info.tcpi_total_retrans.saturating_sub(info.tcpi_dsack_dups);
        (info.tcpi_data_segs_out > 0).then(|| TcpCounts {
            packets: PacketTotals {
                sent: info.tcpi_data_segs_out.into(),
                lost: lost.into(),
            },
            rtt_min: Duration::from_micros(info.tcpi_min_rtt.into()),
            rtt: Duration::from_micros(info.tcpi_rtt.into()),
        })
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) const fn tcp_counts(self) -> Option<TcpCounts> {
        None
    }
}

/// Limits the bytes that the kernel holds unsent. Only Linux can.
#[cfg_attr(
    not(target_os = "linux"),
    expect(unused_variables, reason = "no such option")
)]
pub(crate) fn limit_unsent(socket: &socket2::Socket, bytes: u32) -> std::io::Result<()> {
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(bytes)?;
    Ok(())
}

// SPDX-License-Identifier: Apache-2.0
//! Opens TCP listeners, dual-stack where the host supports it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket};

const BACKLOG: u32 = 4096;

/// Listens on `address`. `[::]` means dual-stack, or IPv4 only on a host without IPv6.
///
/// # Errors
/// Fails if the address is in use or is not local.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    bind_with(address, TcpSocket::new_v6)
}

fn bind_with(
    address: SocketAddr,
    new_v6: fn() -> io::Result<TcpSocket>,
) -> io::Result<TcpListener> {
    let listen = |socket: TcpSocket, address| {
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    };
    match address.ip() {
        IpAddr::V4(_) => listen(TcpSocket::new_v4()?, address),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => {
            let dual_stack = new_v6().and_then(|socket| {
                // The default depends on the sysctl net.ipv6.bindv6only.
                setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
                listen(socket, address)
            });
            match dual_stack {
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => listen(
                    TcpSocket::new_v4()?,
                    (Ipv4Addr::UNSPECIFIED, address.port()).into(),
                ),
                listener => listener,
            }
        }
        IpAddr::V6(_) => listen(new_v6()?, address),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    const ANY: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

    #[tokio::test]
    async fn the_unspecified_ipv6_address_accepts_both_families() -> io::Result<()> {
        let listener = bind(ANY)?;
        let address = listener.local_addr()?;
        for ip in [
            IpAddr::from(Ipv4Addr::LOCALHOST),
            Ipv6Addr::LOCALHOST.into(),
        ] {
            let _client = TcpStream::connect((ip, address.port())).await?;
            assert_eq!(listener.accept().await?.1.ip().to_canonical(), ip);
        }
        assert_eq!(bind(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        Ok(())
    }

    #[tokio::test]
    async fn without_ipv6_only_the_unspecified_address_falls_back() -> io::Result<()> {
        let unsupported = || Err(nix::errno::Errno::EAFNOSUPPORT.into());
        assert_eq!(
            bind_with(ANY, unsupported)?.local_addr()?.ip(),
            Ipv4Addr::UNSPECIFIED
        );
        assert!(bind_with((Ipv6Addr::LOCALHOST, 0).into(), unsupported).is_err());
        Ok(())
    }
}

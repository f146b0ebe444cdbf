// SPDX-License-Identifier: Apache-2.0
//! Lists the kernel's links, addresses, routes, rules or neighbours while other programs change them.

use std::pin::pin;

use futures_util::{Stream, StreamExt as _};
use rtnetlink::Error;
use rtnetlink::proto::NetlinkProtoError;

const MAX_ATTEMPTS: usize = 30;

/// Collects the dump that `request` starts, and starts it again if a change has interrupted it, as a new pod does.
///
/// An entry that the library cannot decode is left out. It is another program's, and must not hide the others.
pub async fn collect<T, S>(request: impl Fn() -> S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>>,
{
    for _ in 1..MAX_ATTEMPTS {
        match attempt(request()).await {
            Err(Error::IncompleteDump) => {}
            // The socket has not received the rest of the interrupted dump yet.
            Err(Error::NetlinkError(message)) if message.code == -libc::EBUSY => {}
            result => return result,
        }
    }
    attempt(request()).await
}

async fn attempt<T>(dump: impl Stream<Item = Result<T, Error>>) -> Result<Vec<T>, Error> {
    let mut dump = pin!(dump);
    let mut entries = Vec::new();
    while let Some(entry) = dump.next().await {
        match entry {
            Err(Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage { .. })) => {}
            entry => entries.push(entry?),
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::stream;
    use rtnetlink::packet_core::{ErrorMessage, NetlinkHeader};
    use rtnetlink::sys::SocketAddr;

    use super::*;

    fn errno(code: i32) -> Result<u8, Error> {
        let message = ErrorMessage::new(-code, Vec::new(), Vec::new());
        Err(Error::NetlinkError(message))
    }

    async fn collect_from(attempts: Vec<Vec<Result<u8, Error>>>) -> Result<Vec<u8>, Error> {
        let attempts = RefCell::new(attempts.into_iter());
        collect(|| stream::iter(attempts.borrow_mut().next().expect("too many attempts"))).await
    }

    #[tokio::test]
    async fn an_interrupted_dump_is_repeated_from_its_start() {
        let attempts = vec![
            vec![Ok(1), Err(Error::IncompleteDump)],
            vec![errno(libc::EBUSY)],
            vec![Ok(2), Ok(3)],
        ];
        assert_eq!(collect_from(attempts).await.unwrap(), [2, 3]);
    }

    #[tokio::test]
    async fn the_attempts_are_limited() {
        let attempts = (0..MAX_ATTEMPTS).map(|_| vec![Err(Error::IncompleteDump)]);
        let result = collect_from(attempts.collect()).await;
        assert!(matches!(result, Err(Error::IncompleteDump)));
    }

    #[tokio::test]
    async fn another_error_is_returned_at_once() {
        let result = collect_from(vec![vec![Ok(1), errno(libc::EPERM)]]).await;
        assert!(
            matches!(result, Err(Error::NetlinkError(message)) if message.code == -libc::EPERM)
        );
    }

    #[tokio::test]
    async fn an_entry_that_cannot_be_decoded_is_left_out() {
        let malformed = Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage {
            header: NetlinkHeader::default(),
            source: SocketAddr::new(0, 0),
            error: "an unknown attribute".into(),
        });
        let entries = collect_from(vec![vec![Ok(1), Err(malformed), Ok(2)]]).await;
        assert_eq!(entries.unwrap(), [1, 2]);
    }
}

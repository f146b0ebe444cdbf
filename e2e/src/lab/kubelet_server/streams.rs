// SPDX-License-Identifier: Apache-2.0
//! Kubernetes' two stream protocols over SPDY: remote commands (`v4.channel.k8s.io`) and port forwarding.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::process::{ExitStatus, Stdio};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use capture::Netns;
use futures_util::future::OptionFuture;
use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::pty::{Winsize, openpty};
use serde_json::{Value, json};
use tokio::net::unix::pipe;
use tokio::process::Command;

use super::spdy::{Session, Stream};
use crate::lab::probe::connect_from;

/// How long a terminal waits for the client to send its size.
const TERMINAL_SIZE_TIMEOUT: Duration = Duration::from_millis(300);

/// Accepts `expected` streams, runs the command on them, and reports its exit status.
pub(super) async fn exec(mut session: Session, command: Command, expected: usize) {
    let mut streams = HashMap::new();
    for _ in 0..expected {
        let Some(stream) = session.accept().await else {
            return;
        };
        streams.insert(stream.header("streamtype").to_owned(), stream);
    }
    let Some(errors) = streams.remove("error") else {
        return;
    };
    let run = async {
        match streams.remove("resize") {
            Some(sizes) => run_in_terminal(command, streams, sizes).await,
            None => run_with_pipes(command, streams).await,
        }
    };
    let outcome = tokio::select! {
        outcome = run => outcome,
        // The client is gone, and dropping the command kills it.
        _ = session.accept() => return,
    };
    let status = match outcome.map(|status| status.code().unwrap_or(128)) {
        Ok(0) => json!({"status": "Success"}),
        Ok(code) => json!({
            "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code {code}"),
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Err(error) => json!({"status": "Failure", "message": format!("{error:#}")}),
    };
    errors.output.finish(status.to_string().as_bytes()).await;
}

async fn run_with_pipes(
    mut command: Command,
    mut streams: HashMap<String, Stream>,
) -> Result<ExitStatus> {
    let pipe = |name| match streams.contains_key(name) {
        true => Stdio::piped(),
        false => Stdio::null(),
    };
    command
        .stdin(pipe("stdin"))
        .stdout(pipe("stdout"))
        .stderr(pipe("stderr"));
    let mut child = command.spawn().context("cannot start the command")?;
    if let Some((stream, stdin)) = streams.remove("stdin").zip(child.stdin.take()) {
        tokio::task::spawn_local(stream.input.copy_to(stdin));
    }
    let stdout = streams.remove("stdout").zip(child.stdout.take());
    let stderr = streams.remove("stderr").zip(child.stderr.take());
    let (status, ..) = tokio::join!(
        child.wait(),
        OptionFuture::from(stdout.map(|(stream, pipe)| stream.output.copy_from(pipe))),
        OptionFuture::from(stderr.map(|(stream, pipe)| stream.output.copy_from(pipe))),
    );
    Ok(status?)
}

/// The terminal keeps the size that it starts with.
async fn run_in_terminal(
    mut command: Command,
    mut streams: HashMap<String, Stream>,
    mut sizes: Stream,
) -> Result<ExitStatus> {
    let size = tokio::time::timeout(TERMINAL_SIZE_TIMEOUT, sizes.input.next()).await;
    drop(sizes);
    let size: Value =
        serde_json::from_slice(&size.ok().flatten().unwrap_or_default()).unwrap_or_default();
    let cells = |name: &str| size[name].as_u64().and_then(|cells| cells.try_into().ok());
    let size = Winsize {
        ws_row: cells("Height").unwrap_or(24),
        ws_col: cells("Width").unwrap_or(80),
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    let terminal = openpty(&size, None).context("cannot open a terminal")?;
    let (master, slave): (OwnedFd, OwnedFd) = (terminal.master, terminal.slave);
    for fd in [&master, &slave] {
        fcntl(fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    }
    fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    command.env("TERM", "xterm");
    command
        .stdin(slave.try_clone()?)
        .stdout(slave.try_clone()?)
        .stderr(slave);
    let mut child = command.spawn().context("cannot start the command")?;
    // The output ends only when no copy of the slave is left.
    drop(command);
    if let Some(stdin) = streams.remove("stdin") {
        let keyboard = pipe::Sender::from_owned_fd_unchecked(master.try_clone()?)?;
        tokio::task::spawn_local(stdin.input.copy_to(keyboard));
    }
    let screen = pipe::Receiver::from_owned_fd_unchecked(master)?;
    let output = streams
        .remove("stdout")
        .map(|stdout| stdout.output.copy_from(screen));
    Ok(tokio::join!(child.wait(), OptionFuture::from(output)).0?)
}

/// Connects each pair of an error and a data stream to a port on the loopback of `netns`.
pub(super) async fn forward(mut session: Session, netns: Netns) {
    let netns = Rc::new(netns);
    let mut errors = HashMap::new();
    let mut connections = tokio::task::JoinSet::new();
    while let Some(stream) = session.accept().await {
        while connections.try_join_next().is_some() {}
        let request = stream.header("requestid").to_owned();
        if stream.header("streamtype") == "error" {
            errors.insert(request, stream.output);
            continue;
        }
        let (netns, errors) = (netns.clone(), errors.remove(&request));
        connections.spawn_local(async move {
            let failure = relay(stream, &netns).await.err();
            let failure = failure
                .map(|error| format!("{error:#}"))
                .unwrap_or_default();
            OptionFuture::from(errors.map(|errors| errors.finish(failure.as_bytes()))).await;
        });
    }
}

pub(super) async fn connect_to_localhost(
    netns: &Netns,
    port: u16,
) -> Result<tokio::net::TcpStream> {
    let connected = match connect_from(netns, (Ipv4Addr::LOCALHOST, port).into()).await {
        Err(_) => connect_from(netns, (Ipv6Addr::LOCALHOST, port).into()).await,
        connected => connected,
    };
    connected.with_context(|| format!("cannot connect to localhost:{port} in the pod"))
}

async fn relay(stream: Stream, netns: &Netns) -> Result<()> {
    let connect = async {
        let port: u16 = stream.header("port").parse().context("the header `port`")?;
        connect_to_localhost(netns, port).await
    };
    match connect.await {
        Ok(socket) => {
            let (reader, writer) = socket.into_split();
            tokio::task::spawn_local(stream.input.copy_to(writer));
            stream.output.copy_from(reader).await;
            Ok(())
        }
        Err(error) => {
            stream.output.finish(&[]).await;
            Err(error)
        }
    }
}

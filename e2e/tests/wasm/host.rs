// SPDX-License-Identifier: Apache-2.0
//! Runs the test's own clients and servers in the network namespace of a pod.

use std::convert::Infallible;
use std::fs::File;
use std::net::Ipv4Addr;

use e2e::handle::{HANG_TIMEOUT, Lab};
use http::{Request, Response, Version};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::sched::{CloneFlags, setns};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};

pub(crate) type Body = BoxBody<Bytes, Infallible>;

pub(crate) fn body(frames: Vec<Frame<Bytes>>) -> Body {
    StreamBody::new(tokio_stream::iter(frames.into_iter().map(Ok))).boxed()
}

/// A runtime whose thread is in a pod's network namespace.
pub(crate) struct Host(Runtime);

impl Host {
    pub(crate) fn enter(lab: &Lab, pod: &str) -> Self {
        lab.wait_ready(pod).unwrap();
        let pid = lab.process(pod).unwrap().pid;
        let namespace = File::open(format!("/proc/{pid}/ns/net")).unwrap();
        let enter = move || {
            if let Err(error) = setns(&namespace, CloneFlags::CLONE_NEWNET) {
                // A panic would end only this thread, and the tests would wait for it.
                eprintln!("cannot enter a pod's network namespace; run as root: {error}");
                std::process::abort();
            }
        };
        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(1)
            .enable_all()
            .on_thread_start(enter);
        Self(builder.build().unwrap())
    }

    pub(crate) fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let task = self
            .0
            .spawn(async { tokio::time::timeout(HANG_TIMEOUT, task).await });
        self.0.block_on(task).unwrap().unwrap()
    }

    /// Serves HTTP on `port` until the test program ends.
    pub(crate) fn serve<F>(
        &self,
        port: u16,
        version: Version,
        handler: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = hyper::Result<Response<Body>>> + Send + 'static,
    {
        let listener = self
            .run(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
            .unwrap();
        self.0.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (stream, service) = (TokioIo::new(stream), service_fn(handler.clone()));
                match version {
                    Version::HTTP_2 => {
                        let builder = http2::Builder::new(TokioExecutor::new());
                        tokio::spawn(builder.serve_connection(stream, service))
                    }
                    _ => tokio::spawn(http1::Builder::new().serve_connection(stream, service)),
                };
            }
        });
    }
}

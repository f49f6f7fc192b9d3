//! `kijabi console`: read-only pages, rendered with the user's credentials and served on loopback.
//!
//! The browser never reaches the API and gets at most one page of rows, however large the cluster
//! is. All page state is in the URL (`route.rs`).

mod actions;
mod causes;
mod changes;
mod guard;
mod item;
mod kinds;
mod layout;
mod lists;
mod object;
mod overview;
mod route;
mod tables;
mod timeline;
mod trash;
mod usage;

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::process::Stdio;

use anyhow::Context as _;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use self::guard::{Guard, respond};
use self::lists::Lists;
use self::route::Route;
use crate::session::{Session, code_of};
use crate::{at, cli, limits, terminal};

const ASSETS: [(&str, &str, &str); 3] = [
    ("console.css", "text/css", include_str!("../../assets/console.css")),
    ("console.js", "text/javascript", include_str!("../../assets/console.js")),
    ("icon.svg", "image/svg+xml", include_str!("../../assets/icon.svg")),
];

struct Console {
    session: Session,
    guard: Guard,
    lists: Lists,
    surveys: causes::Surveys,
}

pub(crate) async fn run(args: cli::Console) -> anyhow::Result<()> {
    let session = Session::open(&args.connection).await?;
    let sees_all = match session.get("/api/v1/pods?limit=1").await {
        Err(error) if code_of(&error) == Some(403) => false,
        answer => answer.map(|_| true)?,
    };
    let mut first = Route::default();
    if !sees_all || args.connection.namespace.is_some() {
        first.namespace.clone_from(&session.namespace);
    }
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await;
    let listener = listener.with_context(|| format!("cannot listen on port {}", args.port))?;
    let console = Console {
        session,
        guard: Guard::new(),
        lists: Lists::default(),
        surveys: Default::default(),
    };
    let url = format!("http://{}/{}/{}", listener.local_addr()?, console.guard.token, first.link());
    terminal::print_line(url.trim_end_matches('?'))?;
    terminal::remark(
        "Whoever has this address reads the cluster as you. Ctrl-C stops the console.",
    );
    let _opener = if args.no_browser { None } else { open_browser(&url) };
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < limits::CONNECTIONS => {
                connections.push(console.serve(accepted.context("cannot accept a connection")?.0));
            }
            Some(()) = connections.next() => {}
            _ = interrupt.recv() => return Ok(()),
            _ = terminate.recv() => return Ok(()),
        }
    }
}

/// Opens a private file that redirects: other users can read a browser's arguments.
fn open_browser(url: &str) -> Option<tempfile::TempDir> {
    ["DISPLAY", "WAYLAND_DISPLAY"].iter().find_map(std::env::var_os)?;
    let directory = at::private_directory().ok()?;
    let file = directory.path().join("console.html");
    let page = maud::html! { meta http-equiv="refresh" content={ "0;url=" (url) }; };
    std::fs::write(&file, page.into_string()).ok()?;
    let mut opener = tokio::process::Command::new("xdg-open");
    opener.arg(file).process_group(0).stdin(Stdio::null()).stdout(Stdio::null());
    opener.stderr(Stdio::null()).spawn().ok().map(|_| directory)
}

impl Console {
    async fn serve(&self, stream: TcpStream) {
        let service = service_fn(|request: Request<hyper::body::Incoming>| async move {
            Ok::<_, Infallible>(self.answer(&request.into_parts().0).await)
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(limits::HEADER_TIMEOUT);
        // Browsers disconnect at any time.
        _ = builder.serve_connection(TokioIo::new(stream), service).await;
    }

    async fn answer(&self, request: &http::request::Parts) -> Response<Full<Bytes>> {
        let file = match self.guard.admit(request) {
            Ok(file) => file,
            Err((status, why)) => return respond(status, "text/plain", why.into()),
        };
        if file.is_empty() {
            let route = Route::parse(request.uri.query().unwrap_or_default());
            let (status, page) = Box::pin(layout::page(self, route)).await;
            let page = terminal::escape_except(&page.into_string(), &['\n', '\t']).into_owned();
            return respond(status, "text/html", page.into());
        }
        match ASSETS.into_iter().find(|(name, ..)| *name == file) {
            Some((_, media_type, text)) => respond(StatusCode::OK, media_type, text.into()),
            None => respond(StatusCode::NOT_FOUND, "text/plain", "there is no such page".into()),
        }
    }
}

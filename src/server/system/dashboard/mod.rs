//! Serves the dashboard: plain ES modules that are embedded as they are, with no build step.
//!
//! The files are public. The page calls the ordinary API with the token that its user enters.

use bytes::BytesMut;

use crate::api::{ApiError, ErrorKind, Request};
use crate::http::{ResponseStyle, insert_header};
use crate::server::request::handler::Handled;
use crate::server::request::streamed::begin_public;

const HEADERS: &str = "content-security-policy: default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n\
    x-content-type-options: nosniff\r\n\
    cache-control: no-cache";

pub(crate) struct Asset {
    name: &'static str,
    content_type: &'static str,
    content: &'static str,
}

macro_rules! assets {
    ($($content_type:literal: $($name:literal)+;)+) => {
        &[$($(Asset { name: $name, content_type: $content_type, content: include_str!($name) },)+)+]
    };
}

static ASSETS: &[Asset] = assets! {
    "text/html; charset=utf-8": "index.html";
    "text/css": "style.css" "vendor/uplot.css";
    "text/javascript": "app.js" "api.js" "components.js" "overview.js" "queues.js" "data.js"
        "vendor/preact.js" "vendor/uplot.js";
    "text/plain; charset=utf-8": "vendor/LICENSES.txt";
    "image/svg+xml": "icon.svg";
};

/// `GET /` and `GET /dashboard/{*file}`.
pub(crate) fn find(request: &Request<'_>) -> Result<&'static Asset, ApiError> {
    let name = request
        .optional_param("*file")?
        .unwrap_or("index.html".into());
    ASSETS
        .iter()
        .find(|asset| asset.name == name)
        .ok_or_else(|| ApiError::new(ErrorKind::NoSuchRoute, "no such file"))
}

impl Asset {
    pub(crate) fn write(&self, style: ResponseStyle, out: &mut BytesMut) -> Handled {
        let start = out.len();
        let outcome = begin_public(self.content_type, self.content.into(), style, out);
        insert_header(out, start, HEADERS);
        outcome
    }
}

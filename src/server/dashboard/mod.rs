//! Serves the dashboard: plain ES modules that are embedded as they are, with no build step.
//!
//! The files are public. The page calls the ordinary API with the token that its user enters.

use queen_api::{ApiError, ErrorKind, Request};

/// The headers of every file, without the final line break.
pub(crate) const HEADERS: &str = "content-security-policy: default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n\
    x-content-type-options: nosniff\r\n\
    cache-control: no-cache";

pub(crate) struct Asset {
    name: &'static str,
    pub(crate) content_type: &'static str,
    pub(crate) content: &'static str,
}

macro_rules! assets {
    ($($content_type:literal: $($name:literal)+;)+) => {
        &[$($(Asset { name: $name, content_type: $content_type, content: include_str!($name) },)+)+]
    };
}

static ASSETS: &[Asset] = assets! {
    "text/html; charset=utf-8": "index.html";
    "text/css": "style.css" "table.css" "vendor/uplot.css";
    "text/javascript": "activity.js" "attention.js" "chart.js" "groups.js"
        "seek.js" "unblock.js"
        "connections.js" "services.js" "topics.js"
        "app.js" "api.js" "components.js" "overview.js" "queues.js" "data.js"
        "bulk.js" "fields.js" "options.js" "policies.js" "switches.js"
        "deletion.js" "json.js" "health.js" "losses.js" "timer-payload.js"
        "vendor/preact.js" "vendor/uplot.js";
    "text/plain; charset=utf-8": "vendor/LICENSES.txt";
    "image/svg+xml": "icon.svg";
};

/// `GET /` and `GET /dashboard/{*file}`.
pub(crate) fn find(request: &Request<'_>) -> Result<&'static Asset, ApiError> {
    let name = request.optional_param("*file")?.unwrap_or("index.html".into());
    ASSETS
        .iter()
        .find(|asset| asset.name == name)
        .ok_or_else(|| ApiError::new(ErrorKind::NoSuchRoute, "no such file"))
}

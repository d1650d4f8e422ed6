//! Fuzz targets. Each check accepts arbitrary bytes and panics if a parser invariant is violated.
//! `run.sh` drives them with libFuzzer, and the tests with mutations of their seeds.
//!
//! To keep a finding as a regression test, add its input to the seeds of its check.

mod api;
mod formats;
mod http;
#[cfg(test)]
mod inputs;
mod json;
mod peer;
mod session;

/// The invariants of one parser, with inputs to start from.
struct Check {
    run: fn(&[u8]),
    seeds: Vec<Vec<u8>>,
}

impl Check {
    fn new(run: fn(&[u8]), seeds: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Check {
        Check { run, seeds: seeds.into_iter().map(|seed| seed.as_ref().to_vec()).collect() }
    }
}

/// Related checks. The first byte of an input selects one.
pub struct Target(Vec<Check>);

impl Target {
    /// # Panics
    /// If there is no such target.
    pub fn named(name: &str) -> Target {
        Target(match name {
            "http" => http::checks(),
            "api" => api::checks(),
            "json" => json::checks(),
            "offsets" => json::offset_checks(),
            "session" => session::checks(),
            "peer" => peer::checks(),
            "formats" => formats::checks(),
            _ => panic!(
                "unknown target {name}; use http, api, json, offsets, session, peer or formats"
            ),
        })
    }

    pub fn run(&self, data: &[u8]) {
        if let Some((&index, input)) = data.split_first() {
            (self.0[usize::from(index) % self.0.len()].run)(input);
        }
    }

    pub fn seeds(&self) -> impl Iterator<Item = Vec<u8>> {
        (0..).zip(&self.0).flat_map(|(index, check)| {
            check.seeds.iter().map(move |seed| [&[index], &seed[..]].concat())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::inputs;

    #[test]
    fn http() {
        inputs::run("http", 100_000);
    }

    #[test]
    fn api() {
        inputs::run("api", 50_000);
    }

    #[test]
    fn json() {
        inputs::run("json", 50_000);
    }

    #[test]
    fn offsets() {
        inputs::run("offsets", 2_000);
    }

    #[test]
    fn session() {
        inputs::run("session", 50_000);
    }

    #[test]
    fn peer() {
        inputs::run("peer", 10_000);
    }

    #[test]
    fn formats() {
        inputs::run("formats", 2_000);
    }
}

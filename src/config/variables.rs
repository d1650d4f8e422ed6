//! Warns about environment variables that look like settings but are not, such as misspellings. The
//! entry point calls this after loading the configuration, and startup logs the warnings.

use std::ffi::OsString;

use super::Config;
use super::parse::{is_service_link, service_link_warning, setting_names};
use queen_types::closest_name;

/// Prefixes that belong to clients and test scripts.
const FOREIGN_PREFIXES: &[&str] =
    &["QUEEN_URL", "QUEEN_TOKEN", "QUEEN_TENANT", "QUEEN_SDK_", "QUEEN_BROKER", "QUEEN_TEST_"];

impl Config {
    /// Adds a warning for each variable that has one of our prefixes or resembles a setting, but
    /// has no effect.
    pub fn warn_about_unknown_variables(
        &mut self,
        variables: impl Iterator<Item = (OsString, OsString)>,
    ) {
        let settings = setting_names();
        let variables = Vec::from_iter(
            variables.filter_map(|(name, value)| Some((name.into_string().ok()?, value))),
        );
        // Each link comes with more variables, which need no warnings of their own.
        let links = variables.iter().filter(|(name, value)| is_service_link(name, value));
        let link_prefixes = Vec::from_iter(links.flat_map(|(name, _)| {
            [format!("{name}_"), format!("{}_SERVICE_", name.trim_end_matches("_PORT"))]
        }));
        for (name, value) in variables {
            if settings.contains(&name)
                || link_prefixes.iter().any(|prefix| name.starts_with(prefix))
                || FOREIGN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            {
                continue;
            }
            let closest = |name| closest_name(name, settings.iter().map(String::as_str));
            let advice = match closest(&name).or_else(|| closest(name.strip_prefix("QUEEN_")?)) {
                Some(setting) if name.contains('_') => format!("did you mean {setting}?"),
                _ if name.starts_with("QUEEN_") || name.starts_with("JWT_") => {
                    "see docs/reference/configuration.md".to_owned()
                }
                _ => continue,
            };
            self.warnings.push(if is_service_link(&name, &value) {
                service_link_warning(&name)
            } else {
                format!("{name} is not a setting and is ignored; {advice}")
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_once_for_each_service_link() {
        let variables = [
            ("QUEEN_PORT", "tcp://10.96.0.7:6632"),
            ("QUEEN_SERVICE_HOST", "10.96.0.7"),
            ("QUEEN_DB_PORT", "tcp://10.96.0.8:5432"),
            ("QUEEN_DB_PORT_5432_TCP_PORT", "5432"),
            ("QUEEN_DB_SERVICE_PORT", "5432"),
            ("KUBERNETES_PORT", "tcp://10.96.0.1:443"),
        ];
        let mut config = crate::load::tests::load_on(&crate::Host::default(), &[], &[]).unwrap();
        let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
        config.warn_about_unknown_variables(variables);
        assert_eq!(config.warnings, ["QUEEN_PORT", "QUEEN_DB_PORT"].map(service_link_warning));
    }
}

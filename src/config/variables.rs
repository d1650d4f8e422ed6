//! Warns about environment variables that look like settings but are not, such as misspellings. The
//! entry point calls this after loading the configuration, and startup logs the warnings.

use std::ffi::OsString;

use super::Config;
use super::parse::setting_names;
use queen_types::closest_name;

/// Prefixes that belong to clients, test scripts and Kubernetes service links.
const FOREIGN_PREFIXES: &[&str] = &[
    "QUEEN_URL",
    "QUEEN_TOKEN",
    "QUEEN_TENANT",
    "QUEEN_SDK_",
    "QUEEN_BROKER",
    "QUEEN_TEST_",
    "QUEEN_SERVICE_",
    "QUEEN_PORT_",
];

impl Config {
    /// Adds a warning for each variable that has one of our prefixes or resembles a setting, but
    /// has no effect.
    pub fn warn_about_unknown_variables(&mut self, names: impl Iterator<Item = OsString>) {
        let settings = setting_names();
        for name in names.filter_map(|name| name.into_string().ok()) {
            if settings.contains(&name)
                || FOREIGN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            {
                continue;
            }
            let closest = |name| closest_name(name, settings.iter().map(String::as_str));
            let advice = match closest(&name).or_else(|| closest(name.strip_prefix("QUEEN_")?)) {
                Some(setting) if name.contains('_') => format!("did you mean {setting}?"),
                _ if name.starts_with("QUEEN_") || name.starts_with("JWT_") => {
                    "see docs/configuration.md".to_owned()
                }
                _ => continue,
            };
            self.warnings.push(format!("{name} is not a setting and is ignored; {advice}"));
        }
    }
}

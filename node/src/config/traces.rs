//! The options for the export of traces, which nodes and gateways share.

use clap::Args;
use opentelemetry_otlp::{OTEL_EXPORTER_OTLP_ENDPOINT, OTEL_EXPORTER_OTLP_TRACES_ENDPOINT};
use url::Url;

use super::ConfigError;
use crate::traces::TraceConfig;

/// The options that select the collector, and the requests whose spans it receives.
#[derive(Debug, Clone, Args)]
pub struct TraceArgs {
    /// Base URL of a collector that receives traces with OTLP over HTTP, such as http://127.0.0.1:4318. Default: the
    /// variable OTEL_EXPORTER_OTLP_ENDPOINT, or else no traces.
    #[allow(rustdoc::bare_urls, reason = "this comment is the help text")]
    #[arg(long, env = "FLOTILLA_OTLP_ENDPOINT", value_name = "URL", help_heading = "Traces")]
    pub otlp_endpoint: Option<String>,
    /// Fraction of the requests without a traceparent that are traced, from 0 to 1. A request with a traceparent is
    /// traced if its caller is sampled.
    #[arg(long, env = "FLOTILLA_TRACE_RATIO", value_name = "FRACTION")]
    #[arg(default_value_t = 0.0, value_parser = parse_fraction, help_heading = "Traces")]
    pub trace_ratio: f64,
    /// Maximum number of client requests that this process traces per second. Further ones run without a trace.
    #[arg(long, env = "FLOTILLA_TRACE_RATE_MAX", value_name = "COUNT", default_value_t = 100, help_heading = "Traces")]
    pub trace_rate_max: u32,
}

fn parse_fraction(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|fraction| (0.0..=1.0).contains(fraction)).ok_or("expected a number from 0 to 1")
}

impl TraceArgs {
    /// Returns the configuration, or `None` if neither an option nor a variable names a collector.
    pub(super) fn config(&self) -> Result<Option<TraceConfig>, ConfigError> {
        self.config_with(|name| std::env::var(name).ok())
    }

    fn config_with(&self, variable: impl Fn(&str) -> Option<String>) -> Result<Option<TraceConfig>, ConfigError> {
        // The specification appends the path to every endpoint but that of the variable for traces.
        let sources = [
            ("--otlp-endpoint", self.otlp_endpoint.clone(), true),
            (OTEL_EXPORTER_OTLP_TRACES_ENDPOINT, variable(OTEL_EXPORTER_OTLP_TRACES_ENDPOINT), false),
            (OTEL_EXPORTER_OTLP_ENDPOINT, variable(OTEL_EXPORTER_OTLP_ENDPOINT), true),
        ];
        let mut given = sources.into_iter().filter_map(|(origin, text, is_base)| Some((origin, text?, is_base)));
        let is_disabled = variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let Some((origin, text, is_base)) = given.find(|(_, text, _)| !text.is_empty() && !is_disabled) else {
            return Ok(None);
        };
        let url = Url::parse(&text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or(ConfigError::OtlpEndpoint { origin, given: text })?;
        if is_base {
            url.set_path(&format!("{}/v1/traces", url.path().trim_end_matches('/')));
        }
        Ok(Some(TraceConfig { url, ratio: self.trace_ratio, rate_max: self.trace_rate_max }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(option: Option<&str>, variables: &[(&str, &str)]) -> Result<Option<String>, ConfigError> {
        let args = TraceArgs { otlp_endpoint: option.map(str::to_owned), trace_ratio: 0.0, trace_rate_max: 1 };
        let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, text)| (*text).to_owned());
        Ok(args.config_with(variable)?.map(|config| config.url.into()))
    }

    #[test]
    fn the_option_precedes_the_standard_variables() {
        let (general, specific) =
            ((OTEL_EXPORTER_OTLP_ENDPOINT, "https://a/otlp/"), (OTEL_EXPORTER_OTLP_TRACES_ENDPOINT, "http://b/spans"));
        let found = |url: &str| Ok(Some(url.to_owned()));
        assert_eq!(url(None, &[]), Ok(None));
        assert_eq!(url(Some(""), &[general]), found("https://a/otlp/v1/traces"));
        assert_eq!(url(None, &[general, specific]), found("http://b/spans"));
        assert_eq!(url(Some("http://c:4318"), &[general, specific]), found("http://c:4318/v1/traces"));
        assert_eq!(url(Some("http://c:4318"), &[("OTEL_SDK_DISABLED", "true")]), Ok(None));
    }

    #[test]
    fn invalid_options_are_rejected() {
        let error = ConfigError::OtlpEndpoint { origin: "--otlp-endpoint", given: "collector:4318".to_owned() };
        assert_eq!(url(Some("collector:4318"), &[]), Err(error));
        assert!(["-0.1", "1.5", "NaN", "all"].into_iter().all(|text| parse_fraction(text).is_err()));
    }
}

//! The signals that stop a container.

use std::time::Duration;

use crate::{NOMAD_LABEL, observed::Container};

/// SIGKILL, which ends any container.
const KILL: i32 = 9;
/// SIGTERM, Docker's default stop signal.
const TERM: i32 = 15;

/// SIGINT and SIGQUIT. Nomad does not tell the engine a task's `kill_signal`, and these two rarely mean anything else.
const LIKELY_OF_NOMAD: [i32; 2] = [2, 3];

/// The time for which a container counts as stopping after its stop signal, if it has no configured
/// timeout. Workers do not show the timeout of Swarm services.
const STOPPING: Duration = Duration::from_mins(10);
/// The time by which Docker may exceed the configured timeout.
const GRACE: Duration = Duration::from_secs(10);
/// The same time after a signal that only may be Nomad's. It is the default of Nomad's `max_kill_timeout`.
const MAYBE_STOPPING: Duration = Duration::from_secs(30);

/// Returns the time for which a container counts as stopping after a signal, or `None` if the signal does not stop it.
pub(crate) fn stops_within(container: Option<&Container>, signal: i32) -> Option<Duration> {
    let labelled = container.and_then(|it| it.labels.iter().find(|(name, _)| is_label(name)));
    let labelled = labelled.and_then(|(_, text)| number(text.trim()));
    let configured = container.and_then(|it| number(&it.stop_signal));
    if [Some(KILL), Some(TERM), configured, labelled].contains(&Some(signal)) {
        let timeout = container.and_then(|it| it.stop_timeout_s);
        return Some(timeout.map_or(STOPPING, |s| Duration::from_secs(s.into()) + GRACE));
    }
    let is_nomads = container?.labels.contains_key(NOMAD_LABEL);
    (is_nomads && labelled.is_none() && LIKELY_OF_NOMAD.contains(&signal)).then_some(MAYBE_STOPPING)
}

fn is_label(name: &str) -> bool {
    matches!(name, "portolan.stop_signal" | "portolan.stop-signal")
}

/// Returns the mistake in a label, if it should name the stop signal and does not.
pub(crate) fn wrong_label((name, text): (&String, &String)) -> Option<String> {
    let is_wrong = is_label(name) && number(text.trim()).is_none();
    is_wrong.then(|| format!("{name}: '{}' is not a known signal", text.escape_debug()))
}

/// Returns the number of a configured signal: `SIGQUIT`, `QUIT`, `3`, `SIGRTMIN+3` (signal(7), on
/// x86 and ARM).
fn number(signal: &str) -> Option<i32> {
    if let Ok(number) = signal.parse() {
        return Some(number);
    }
    let name = signal.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    if let Some(above) = name.strip_prefix("RTMIN") {
        let above = above.strip_prefix('+').unwrap_or("0");
        return Some(34 + above.parse::<i32>().ok()?);
    }
    Some(match name {
        "HUP" => 1,
        "INT" => 2,
        "QUIT" => 3,
        "KILL" => KILL,
        "USR1" => 10,
        "USR2" => 12,
        "TERM" => TERM,
        "WINCH" => 28,
        "PWR" => 30,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nomad_may_stop_a_task_with_other_signals() {
        let stopping = |labels| {
            let container =
                crate::observed::read(json!({"Id": "c", "Config": {"Labels": labels}})).unwrap();
            (1..=15)
                .filter(|signal| stops_within(Some(&container), *signal).is_some())
                .collect::<Vec<_>>()
        };
        assert_eq!(stopping(json!({})), [9, 15]);
        assert_eq!(stopping(json!({NOMAD_LABEL: "1"})), [2, 3, 9, 15]);
        assert_eq!(
            stopping(json!({NOMAD_LABEL: "1", "portolan.stop_signal": "usr1"})),
            [9, 10, 15]
        );
    }

    #[test]
    fn signals_have_names_and_numbers() {
        for (text, signal) in [
            ("SIGTERM", Some(15)),
            ("quit", Some(3)),
            ("28", Some(28)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMIN", Some(34)),
            ("", None),
            ("SIGNONE", None),
        ] {
            assert_eq!(number(text), signal, "{text}");
        }
    }
}

//! Removes secrets from text.

/// Words after which a value is secret: `password=...`, `"apiToken": "..."`.
const WORDS: [&str; 8] =
    ["password", "passwd", "secret", "token", "apikey", "api_key", "credential", "authorization"];
const REDACTED: &str = "REDACTED";

/// Removes known secrets, and values that look like secrets.
#[derive(Debug)]
pub(super) struct Redactor {
    known: Vec<String>,
}

impl Redactor {
    pub(super) fn new(known: Vec<String>) -> Self {
        Self { known }
    }

    pub(super) fn redact(&self, text: &str) -> String {
        let text = self.known.iter().fold(text.to_owned(), |text, key| text.replace(key, REDACTED));
        let mut redacted = String::with_capacity(text.len());
        for line in text.split_inclusive('\n') {
            line_without_values(line, &mut redacted);
        }
        redacted
    }
}

fn line_without_values(mut line: &str, redacted: &mut String) {
    while let Some((begin, end)) = secret_value(line) {
        let (before, rest) = line.split_at(begin);
        redacted.push_str(before);
        redacted.push_str(REDACTED);
        line = rest.get(end - begin..).unwrap_or_default();
    }
    redacted.push_str(line);
}

/// Finds the first secret value in a line, as a range of bytes.
fn secret_value(line: &str) -> Option<(usize, usize)> {
    let lower = line.to_ascii_lowercase();
    let values = WORDS.iter().flat_map(|word| {
        lower.match_indices(word).filter_map(|(at, _)| value_after(line, at + word.len()))
    });
    values.chain(password_in_url(line)).min()
}

/// Finds the value after a name that ends behind `at`.
fn value_after(line: &str, at: usize) -> Option<(usize, usize)> {
    let rest = line.get(at..)?;
    let named = rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "_-.".contains(c));
    let sign = named.trim_start_matches(['"', '\'', '\\', ' ']);
    let value = sign.strip_prefix(['=', ':'])?;
    let value = value.trim_start_matches(['"', '\'', '\\', ' ', '=']);
    // The scheme of an authorization is not the secret.
    let value =
        ["Bearer ", "Basic "].iter().find_map(|scheme| value.strip_prefix(scheme)).unwrap_or(value);
    let begin = line.len() - value.len();
    let length = value.find(|c: char| c.is_whitespace() || "\"'\\,;&)}]".contains(c));
    let end = length.map_or(line.len(), |length| begin + length);
    let is_done = line.get(begin..end).is_none_or(|value| value.is_empty() || value == REDACTED);
    (!is_done).then_some((begin, end))
}

/// Finds the password in `scheme://user:password@host`.
fn password_in_url(line: &str) -> Option<(usize, usize)> {
    line.match_indices("://").find_map(|(at, sign)| {
        let begin = at + sign.len();
        let rest = line.get(begin..)?;
        let end =
            rest.find(|c: char| c.is_whitespace() || "/\"'".contains(c)).unwrap_or(rest.len());
        let (login, _) = rest.get(..end)?.rsplit_once('@')?;
        let (user, password) = login.split_once(':')?;
        let begin = begin + user.len() + 1;
        (password != REDACTED).then_some((begin, begin + password.len()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_removed_and_the_rest_stays() {
        let redactor = Redactor::new(vec!["6b6b".to_owned()]);
        for (text, expected) in [
            ("key 6b6b is in use", "key REDACTED is in use"),
            ("DB_PASSWORD=hunter2 PORT=80", "DB_PASSWORD=REDACTED PORT=80"),
            (r#"{"apiToken": "hunter2", "n": 1}"#, r#"{"apiToken": "REDACTED", "n": 1}"#),
            (r#""label \"a.secret\": \"hunter2\"""#, r#""label \"a.secret\": \"REDACTED\"""#),
            ("Authorization: Bearer hunter2", "Authorization: Bearer REDACTED"),
            ("GET /?token=hunter2&secret=hunter3", "GET /?token=REDACTED&secret=REDACTED"),
            ("postgres://me:hunter2@db/x", "postgres://me:REDACTED@db/x"),
            ("see `portolan join-token`", "see `portolan join-token`"),
            ("http://10.0.0.1:80/a\nb", "http://10.0.0.1:80/a\nb"),
        ] {
            assert_eq!(redactor.redact(text), expected);
        }
    }
}

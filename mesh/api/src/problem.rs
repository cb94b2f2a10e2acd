//! Problems as values, and the problems of a whole cluster.

mod causes;
mod code;
mod subject;

use std::fmt;

use portolan_model::Deployment;
use serde::{Deserialize, Serialize};

use code::DedupKey;

pub use code::Code;
pub use subject::{About, Subject};

/// A fault that a node has noticed.
///
/// `Display` writes the line `subject: observed; remedy`. It leaves out the subject [`Problem::THIS_NODE`], and the
/// general remedy of the code.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The name of a [`Code`]. A later agent may send one that this version does not know.
    pub code: String,
    /// The severity, which follows from the code.
    pub severity: Severity,
    /// The object with the problem, such as `service web`.
    pub subject: String,
    /// The facts that the node has seen.
    pub observed: String,
    /// The action that ends the problem, or the command that tells more. Never empty.
    pub remedy: String,
    /// The subject as values. Every supported agent sends them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub about: Option<About>,
    /// The nodes whose failure would explain the problem, if all of them have failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub depends_on: Vec<String>,
}

/// The weight of a problem. Errors sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work as it was declared.
    Error,
    /// Something looks wrong, but may be intended. An unknown severity counts as this one.
    #[serde(other)]
    Warning,
}

/// The result of comparing a node's kernel with its engine's API, before an installation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineReport {
    /// The errors that an agent would report.
    pub problems: Vec<Problem>,
    /// The addresses to which Docker's overlay networks send, or `None` if they are unknown.
    pub data_path_peers: Option<Vec<std::net::IpAddr>>,
}

/// The answer to `portolan problems`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterProblems {
    /// The problems, each once, the most important first. Consequences follow their cause.
    pub problems: Vec<ReportedProblem>,
    /// The nodes that have answered, the asked one first.
    pub answered: Vec<String>,
    /// The members whose problems are unknown.
    pub unanswered: Vec<Unanswered>,
}

/// A problem in the words of the first node that reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedProblem {
    /// The problem.
    #[serde(flatten)]
    pub problem: Problem,
    /// The names of all nodes that report it.
    pub nodes: Vec<String>,
    /// The index of its cause in [`ClusterProblems::problems`], if it is a consequence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<usize>,
}

/// A member that has not told its problems.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unanswered {
    /// The member's name.
    pub node: String,
    /// The reason, with a remedy.
    pub reason: String,
}

impl Problem {
    /// The subject of a problem that concerns the reporting node as a whole.
    pub const THIS_NODE: &str = "this node";

    /// Creates a problem with the general remedy of its code.
    pub fn new(code: Code, subject: impl Into<Subject>, observed: impl Into<String>) -> Self {
        let Subject { text, about } = subject.into();
        Self {
            code: code.name().to_owned(),
            severity: code.severity(),
            subject: text,
            observed: observed.into(),
            remedy: code.remedy(Deployment::current()).to_owned(),
            about: Some(about),
            depends_on: Vec::new(),
        }
    }

    /// Creates a problem of the reporting node as a whole.
    pub fn of_node(code: Code, observed: impl Into<String>) -> Self {
        Self::new(code, Self::THIS_NODE, observed)
    }

    /// Returns true if the problem has this code.
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }

    /// Replaces the general remedy by one for this case, which the line then shows.
    #[must_use]
    pub fn remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }

    /// Sets [`Self::depends_on`].
    #[must_use]
    pub fn depending_on(self, nodes: impl IntoIterator<Item = String>) -> Self {
        Self { depends_on: nodes.into_iter().collect(), ..self }
    }

    /// Returns the objects that the problem concerns.
    pub fn about(&self) -> About {
        self.about.clone().unwrap_or_default()
    }

    /// Returns true if the severity is [`Severity::Error`].
    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }

    /// Returns a value by which the most important problems sort first.
    pub fn rank(&self) -> (Severity, u8) {
        (self.severity, Code::named(&self.code).map_or(u8::MAX, Code::rank))
    }

    /// Returns the line without its subject, for the row of an object.
    pub fn without_subject(&self) -> String {
        if Code::named(&self.code)
            .is_some_and(|code| code.remedy(Deployment::Process) == self.remedy)
        {
            self.observed.clone()
        } else {
            format!("{}; {}", self.observed, self.remedy)
        }
    }

    /// Returns a value that is equal for the reports of one problem by different nodes.
    fn key(&self) -> (String, String, String) {
        let observed = match Code::named(&self.code).map(Code::dedup_key) {
            Some(DedupKey::Subject) => String::new(),
            Some(DedupKey::Text) | None => self.observed.clone(),
        };
        (self.code.clone(), self.subject.clone(), observed)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.subject != Self::THIS_NODE {
            write!(f, "{}: ", self.subject)?;
        }
        f.write_str(&self.without_subject())
    }
}

impl Severity {
    /// Returns `error` or `warning`.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

impl ClusterProblems {
    /// Merges the answers of nodes, each with the node's name.
    pub fn merge(
        answers: impl IntoIterator<Item = (String, Result<Vec<Problem>, String>)>,
    ) -> Self {
        let mut all = Self::default();
        let mut places = std::collections::BTreeMap::new();
        for (node, answer) in answers {
            match answer {
                Err(reason) => all.unanswered.push(Unanswered { node, reason }),
                Ok(problems) => {
                    for problem in problems {
                        let place = *places.entry(problem.key()).or_insert(all.problems.len());
                        match all.problems.get_mut(place) {
                            Some(known) if known.nodes.last() == Some(&node) => {}
                            Some(known) => known.nodes.push(node.clone()),
                            None => all.problems.push(ReportedProblem {
                                problem,
                                nodes: vec![node.clone()],
                                caused_by: None,
                            }),
                        }
                    }
                    all.answered.push(node);
                }
            }
        }
        Self { problems: causes::group(all.problems), ..all }
    }
}

#[cfg(test)]
mod tests;

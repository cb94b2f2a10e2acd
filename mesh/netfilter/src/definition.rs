//! Tables as values, and the scripts that `nft` needs for them. Rules and elements stay text.

use std::fmt;

/// The most elements in a set that `nft` loads in a few milliseconds.
pub const MAX_SHORT_SET: usize = 1000;

/// The contents of one table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Definition {
    /// The family and the name, as in `inet portolan_gate`.
    pub name: String,
    /// Named counters and timeout policies.
    pub objects: Vec<Object>,
    /// Sets and maps.
    pub sets: Vec<Set>,
    /// The kernel creates them in this order, which decides between hooks of equal priority.
    pub chains: Vec<Chain>,
    /// The sets and chains to which a write in place only adds. It replaces the contents of all others.
    pub extended: Vec<String>,
    /// The chains that a write in place deletes first. One that is also in `chains` is recreated.
    pub deleted: Vec<String>,
}

/// A chain. `Display` writes its block, which belongs inside a table's.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Chain {
    /// Must not be a keyword in any version of `nft`, such as `vxlan`.
    pub name: String,
    /// A base chain's declaration, such as `type filter hook forward priority -10`.
    pub hook: Option<String>,
    /// Exactly one rule each, because the kernel's rules are counted against them.
    pub rules: Vec<String>,
}

/// A named set or map. `Display` writes its block, which belongs inside a table's.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Set {
    /// Rules refer to it as `@name`.
    pub name: String,
    /// The type and options, such as `typeof ip saddr; flags interval`. A map has two types, separated by ` : `.
    pub declaration: String,
    /// Exactly one element each, such as `192.0.2.1 timeout 3s` or `80 : 8080`.
    pub elements: Vec<String>,
}

/// A stateful object, which keeps its state during a write in place.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Object {
    /// The keyword, such as `counter` or `ct timeout`.
    pub kind: &'static str,
    /// Unique among the objects of its kind.
    pub name: String,
    /// The statements between its braces, each with its semicolon.
    pub body: String,
}

/// Builds a `Vec<Chain>` in the layout of an `nft` listing. Each text is a format string, and the rules are as for [`Chain::new`].
///
/// ```
/// let port = 22;
/// let chains = portolan_netfilter::chains! {
///     "input" at "type filter hook input priority 0" {
///         "tcp dport {port} goto refuse"
///     }
///     "refuse" { "counter" "reject" }
/// };
/// assert_eq!(chains[0].rules, ["tcp dport 22 goto refuse"]);
/// ```
#[macro_export]
macro_rules! chains {
    ($($name:literal $(at $hook:literal)? { $($rule:literal)+ })+) => {
        vec![$($crate::Chain {
            $(hook: Some(format!($hook)),)?
            ..$crate::Chain::new(format!($name), [$(format!($rule)),+])
        }),+]
    };
}

impl Definition {
    /// Creates a table without stateful objects.
    pub fn new(name: impl Into<String>, sets: Vec<Set>, chains: Vec<Chain>) -> Self {
        Self { name: name.into(), sets, chains, ..Self::default() }
    }

    /// Returns the block `table NAME { … }`, which creates the table. If that exists, the block adds to it.
    pub fn script(&self) -> String {
        self.to_string()
    }

    /// Returns the commands that write the table whether or not it exists. Stateful objects and dynamic sets keep their state.
    ///
    /// These are separate commands, because nft 0.9.8 (Debian 11, openSUSE Leap 15) crashes on a set in an existing table's block.
    pub fn script_in_place(&self) -> String {
        let table = &self.name;
        let mut commands = vec![format!("add table {table}")];
        if self.extended.is_empty() {
            // This also disarms the chains of other releases.
            commands.push(format!("flush table {table}"));
        }
        for Object { kind, name, body } in &self.objects {
            let body = if body.is_empty() { String::new() } else { format!(" {{ {body} }}") };
            commands.push(format!("add {kind} {table} {name}{body}"));
        }

        for set @ Set { name, declaration, elements } in &self.sets {
            commands.push(format!("add {} {table} {name} {{ {declaration}; }}", set.kind()));
            if !set.is_dynamic() && !self.extended.contains(name) {
                commands.push(format!("flush {} {table} {name}", set.kind()));
            }
            if !elements.is_empty() {
                commands.push(set.addition(table));
            }
        }

        for name in &self.deleted {
            // Only an existing, empty chain can be deleted.
            commands.extend(
                ["add", "flush", "delete"].map(|verb| format!("{verb} chain {table} {name}")),
            );
        }
        // All chains must exist before a rule jumps to one.
        for Chain { name, hook, .. } in &self.chains {
            let hook = hook.as_ref().map(|hook| format!(" {{ {hook}; }}")).unwrap_or_default();
            commands.push(format!("add chain {table} {name}{hook}"));
            if !self.extended.contains(name) {
                commands.push(format!("flush chain {table} {name}"));
            }
        }
        for Chain { name, rules, .. } in &self.chains {
            commands.extend(rules.iter().map(|rule| format!("add rule {table} {name} {rule}")));
        }
        commands.join("\n") + "\n"
    }
}

impl Chain {
    /// Creates a chain that packets reach only by a jump. Each line of `rules` is a rule, and blank ones are left out.
    pub fn new(name: impl Into<String>, rules: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let mut chain = Self { name: name.into(), hook: None, rules: Vec::new() };
        chain.extend(rules);
        chain
    }

    /// Creates a base chain. `rules` are as for [`Self::new`].
    pub fn hooked(
        name: impl Into<String>,
        hook: impl Into<String>,
        rules: impl IntoIterator<Item: AsRef<str>>,
    ) -> Self {
        Self { hook: Some(hook.into()), ..Self::new(name, rules) }
    }

    /// Appends rules, which are as for [`Self::new`].
    pub fn extend(&mut self, rules: impl IntoIterator<Item: AsRef<str>>) {
        for text in rules {
            let lines = text.as_ref().lines().map(str::trim);
            self.rules.extend(lines.filter(|line| !line.is_empty()).map(str::to_owned));
        }
    }
}

impl Set {
    /// Creates a set, or a map whose elements are already written as `key : value`.
    pub fn new(
        name: impl Into<String>,
        declaration: impl Into<String>,
        elements: impl IntoIterator<Item: fmt::Display>,
    ) -> Self {
        let elements = elements.into_iter().map(|element| element.to_string()).collect();
        Self { name: name.into(), declaration: declaration.into(), elements }
    }

    /// Creates a set without elements, such as one that packets fill.
    pub fn empty(name: impl Into<String>, declaration: impl Into<String>) -> Self {
        Self { name: name.into(), declaration: declaration.into(), elements: Vec::new() }
    }

    /// Creates a map. `types` are two expressions, such as `ip saddr : meta mark`. [`crate::Table`] says why a rule must not
    /// contain the pairs.
    pub fn map(
        name: impl Into<String>,
        types: &str,
        pairs: impl IntoIterator<Item = (impl fmt::Display, impl fmt::Display)>,
    ) -> Self {
        let elements = pairs.into_iter().map(|(key, value)| format!("{key} : {value}"));
        Self::new(name, format!("typeof {types}"), elements)
    }

    /// Returns the command that adds the elements to a table's set. With `add element`, `nft` would first read the
    /// elements of all sets in all tables, which takes a second for each 100,000.
    pub(crate) fn addition(&self, table: &str) -> String {
        let Self { name, declaration, elements } = self;
        format!(
            "add {} {table} {name} {{ {declaration}; elements = {{ {} }} }}",
            self.kind(),
            elements.join(", ")
        )
    }

    /// Returns true if packets change the elements.
    pub(crate) fn is_dynamic(&self) -> bool {
        self.declaration.contains("dynamic")
    }

    pub(crate) fn kind(&self) -> &'static str {
        if self.declaration.contains(" : ") { "map" } else { "set" }
    }
}

impl Object {
    /// Creates a counter, which [`crate::Table::packets`] reads.
    pub fn counter(name: &str) -> Self {
        Self { kind: "counter", name: name.to_owned(), body: String::new() }
    }
}

impl fmt::Display for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "table {} {{", self.name)?;
        for Object { kind, name, body } in &self.objects {
            writeln!(f, "{kind} {name} {{ {body} }}")?;
        }
        self.sets.iter().try_for_each(|set| set.fmt(f))?;
        self.chains.iter().try_for_each(|chain| chain.fmt(f))?;
        f.write_str("}\n")
    }
}

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "chain {} {{", self.name)?;
        self.hook.iter().chain(&self.rules).try_for_each(|line| writeln!(f, "{line}"))?;
        f.write_str("}\n")
    }
}

impl fmt::Display for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {{ {};", self.kind(), self.name, self.declaration)?;
        if let Some((first, others)) = self.elements.split_first() {
            write!(f, " elements = {{ {first}")?;
            others.iter().try_for_each(|element| write!(f, ", {element}"))?;
            f.write_str(" }")?;
        }
        f.write_str(" }\n")
    }
}

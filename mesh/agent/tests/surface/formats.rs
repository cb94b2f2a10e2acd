//! The HTTP routes and the serialised types that a source file declares: JSON of the API, stored files, and the messages
//! between agents. Unlike a recorded sample, the source has every optional field and every variant.

use std::collections::BTreeSet;

use anyhow::Result;
use quote::ToTokens;
use syn::{
    Attribute, Expr, ExprMethodCall, Fields, ItemEnum, ItemMod, ItemStruct,
    visit::{self, Visit},
};

pub(crate) fn of(source: &str) -> Result<BTreeSet<String>> {
    let mut facts = Facts::default();
    facts.visit_file(&syn::parse_file(source)?);
    Ok(facts.0)
}

/// A serialisation format, with the names of its attribute and its derive macros.
struct Format {
    name: &'static str,
    attribute: &'static str,
    writer: &'static str,
    reader: &'static str,
}

const FORMATS: [Format; 2] = [
    Format { name: "json", attribute: "serde", writer: "Serialize", reader: "Deserialize" },
    Format { name: "cbor", attribute: "cbor", writer: "Encode", reader: "Decode" },
];

impl Format {
    fn derived_by(attributes: &[Attribute]) -> impl Iterator<Item = &'static Self> {
        FORMATS.iter().filter(|it| {
            has(attributes, "derive", it.writer) || has(attributes, "derive", it.reader)
        })
    }

    /// Returns the name or the number of a field or a variant in this format.
    fn key(&self, attributes: &[Attribute], name: String) -> String {
        let mut own = options(attributes, self.attribute);
        let given = if self.name == "cbor" {
            options(attributes, "n").next()
        } else {
            own.find_map(|it| Some(it.strip_prefix("rename=")?.trim_matches('"').to_owned()))
        };
        given.unwrap_or(name)
    }

    /// Returns the options that change the encoding, such as `rename_all` and `flatten`.
    fn encoding(&self, attributes: &[Attribute]) -> String {
        let all = options(attributes, self.attribute);
        all.filter(|it| !it.starts_with("rename=") && !it.starts_with("default"))
            .map(|it| format!(" {it}"))
            .collect()
    }
}

#[derive(Default)]
struct Facts(BTreeSet<String>);

impl Facts {
    fn add_fields(
        &mut self,
        format: &Format,
        owner: &str,
        attributes: &[Attribute],
        fields: &Fields,
    ) {
        let has_default = |attributes| has(attributes, format.attribute, "default");
        let is_strict = has(attributes, "derive", format.reader) && !has_default(attributes);
        for (position, field) in fields.iter().enumerate() {
            if options(&field.attrs, format.attribute).any(|option| option == "skip") {
                continue;
            }
            let name = field.ident.as_ref().map_or_else(|| position.to_string(), text);
            let (key, kind) = (format.key(&field.attrs, name), text(&field.ty));
            self.0.insert(format!("{owner}.{key}: {kind}{}", format.encoding(&field.attrs)));
            if is_strict && !has_default(&field.attrs) && !kind.starts_with("Option<") {
                self.0.insert(format!("required {owner}.{key}"));
            }
        }
    }
}

impl Visit<'_> for Facts {
    fn visit_item_mod(&mut self, module: &ItemMod) {
        if module.ident != "tests" {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_struct(&mut self, item: &ItemStruct) {
        for format in Format::derived_by(&item.attrs) {
            let owner = format!("{} {}", format.name, item.ident);
            self.add_fields(format, &owner, &item.attrs, &item.fields);
            self.0.insert(owner + &format.encoding(&item.attrs));
        }
    }

    fn visit_item_enum(&mut self, item: &ItemEnum) {
        for format in Format::derived_by(&item.attrs) {
            let owner = format!("{} {}", format.name, item.ident);
            for variant in &item.variants {
                let owner =
                    format!("{owner}::{}", format.key(&variant.attrs, text(&variant.ident)));
                self.add_fields(format, &owner, &item.attrs, &variant.fields);
                self.0.insert(owner + &format.encoding(&variant.attrs));
            }
            self.0.insert(owner + &format.encoding(&item.attrs));
        }
    }

    fn visit_expr_method_call(&mut self, call: &ExprMethodCall) {
        // The routes below /page/ serve only the status page of the same version.
        if call.method == "route"
            && let (Some(Expr::Lit(path)), Some(mut handlers)) =
                (call.args.first(), call.args.last())
            && !text(path).contains("/page/")
        {
            // The handlers have the form `get(..).post(..)`.
            while let Expr::MethodCall(next) = handlers {
                self.0.insert(format!("route {} {}", text(path), next.method));
                handlers = &next.receiver;
            }
            if let Expr::Call(first) = handlers {
                self.0.insert(format!("route {} {}", text(path), text(&first.func)));
            }
        }
        visit::visit_expr_method_call(self, call);
    }
}

/// Returns the items in all attributes of the form `#[name(item, item)]`.
fn options(attributes: &[Attribute], name: &str) -> impl Iterator<Item = String> {
    let lists = attributes.iter().filter_map(|it| it.meta.require_list().ok());
    let lists = lists.filter(move |list| list.path.is_ident(name));
    lists.flat_map(|list| {
        text(&list.tokens).split_terminator(',').map(str::to_owned).collect::<Vec<_>>()
    })
}

fn has(attributes: &[Attribute], name: &str, option: &str) -> bool {
    options(attributes, name).any(|it| it.split(['=', ':']).any(|word| word == option))
}

fn text(tokens: &impl ToTokens) -> String {
    tokens.to_token_stream().to_string().split_whitespace().collect()
}

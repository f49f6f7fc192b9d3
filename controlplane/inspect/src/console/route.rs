//! The state of a page, encoded in the query of its URL.

use jiff::Timestamp;

use crate::session::with_query;

#[derive(Clone, Debug, Default)]
pub(super) struct Route {
    /// Empty for the overview.
    pub(super) view: String,
    /// Empty for all.
    pub(super) namespace: String,
    /// A time in any accepted format; empty for the present.
    pub(super) at: String,
    pub(super) search: String,
    pub(super) page: usize,
    /// `RESOURCE/NAMESPACE/NAME`, in the view `object`.
    pub(super) object: String,
    /// The object page's tab, the kinds page's resource, or the timeline's span.
    pub(super) tab: String,
    /// The container whose log is shown; a leading `-` selects its previous instance.
    pub(super) log: String,
}

impl Route {
    pub(super) fn parse(query: &str) -> Self {
        let mut route = Self::default();
        for (key, value) in form_urlencoded::parse(query.as_bytes()) {
            let value = value.trim().to_owned();
            match &*key {
                "view" => route.view = value,
                "namespace" => route.namespace = value,
                "at" => route.at = value,
                "search" => route.search = value,
                "page" => route.page = value.parse().unwrap_or(0),
                "object" => route.object = value,
                "tab" => route.tab = value,
                "log" => route.log = value,
                _ => {}
            }
        }
        route
    }

    pub(super) fn link(&self) -> String {
        let page = if self.page == 0 { String::new() } else { self.page.to_string() };
        let all = [
            ("view", self.view.as_str()),
            ("namespace", &self.namespace),
            ("object", &self.object),
            ("tab", &self.tab),
            ("log", &self.log),
            ("search", &self.search),
            ("page", &page),
            ("at", &self.at),
        ];
        Some(with_query("", &all)).filter(|link| !link.is_empty()).unwrap_or_else(|| "?".to_owned())
    }

    /// Another view of the same namespace and time.
    pub(super) fn view(&self, view: &str) -> Self {
        let (namespace, at) = (self.namespace.clone(), self.at.clone());
        Self { view: view.to_owned(), namespace, at, ..Self::default() }
    }

    pub(super) fn object(&self, resource: &str, namespace: &str, name: &str) -> String {
        Self { object: format!("{resource}/{namespace}/{name}"), ..self.view("object") }.link()
    }

    /// The same page at another time.
    pub(super) fn at(&self, time: Option<Timestamp>) -> Self {
        Self { at: time.map(|time| format!("{time:.3}")).unwrap_or_default(), ..self.clone() }
    }

    /// Whether each word of the search is in one of the texts.
    pub(super) fn matches_search(&self, texts: &[&str]) -> bool {
        let has = |word: &str| texts.iter().any(|text| text.to_lowercase().contains(word));
        self.search.to_lowercase().split_whitespace().all(has)
    }
}

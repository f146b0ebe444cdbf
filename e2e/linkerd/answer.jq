# One line for each field of an answer. The order of endpoints, routes and authorizations has no meaning.
def name: .ip? // .metadata?.Kind.Resource.name // .metadata?.Kind.Default;
def by_name: if type == "array" and length > 0 and all(name | type == "string") then INDEX(name) else . end;

walk(by_name) | tostream | select(length == 2) | "\($question): \(.[0] | map(tostring) | join(".")) = \(.[1])"

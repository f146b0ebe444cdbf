# SPDX-License-Identifier: Apache-2.0
# usage: awk -v run=RUN [-v partial=1] -f verdict.awk exceptions OUTPUT
#        awk -v run=RUN -v mode=flags -f verdict.awk exceptions
# Compares the output of `go test -v` with the exceptions of a run, or prints the flags that skip its tests.
# With `partial`, an exception may match no test.

function regex(glob) {
  gsub(/[].+?(){}|^$[]/, "\\\\&", glob)
  gsub(/\*/, "[^/]*", glob)
  return glob
}

function problem(text) {
  print run ": " text
  problems++
}

# The line of the first exception that names a test, or 0.
function exception_of(name, line) {
  for (line = 1; line <= exceptions; line++)
    if (name ~ pattern[line]) return line
  return 0
}

FILENAME == ARGV[1] {
  if (!index("," $1 ",", "," run ",")) next
  kind[++exceptions] = $2
  glob[exceptions] = $3
  pattern[exceptions] = "^" regex($3) "$"
  if (mode == "flags" && $2 == "skip") {
    levels = $3
    gsub(/\//, "\t", levels)
    levels = regex(levels)
    gsub(/\t/, "$/^", levels)
    print "--istio.test.skip=^" levels "$"
  }
  next
}

/^ *--- (PASS|FAIL|SKIP): / {
  names[++tests] = $3
  result[$3] = substr($2, 1, 4)
  for (parent = $3; sub(/\/[^\/]*$/, "", parent);) {
    is_parent[parent] = 1
    if (result[$3] == "FAIL") has_failed_child[parent] = 1
  }
}

/^(PASS|FAIL)$/ { has_finished = 1 }
/Skipping suite/ { is_suite_skipped = 1 }

END {
  if (mode == "flags") exit

  # A suite that skips itself as a whole is listed as TestMain.
  if (is_suite_skipped) {
    names[++tests] = "TestMain"
    result["TestMain"] = "SKIP"
  } else if (!has_finished || !tests) {
    problem("the suite did not run to its end")
  }

  for (test = 1; test <= tests; test++) {
    name = names[test]
    got = result[name]
    # A parent counts only if it fails or stops for a reason of its own.
    if (name in is_parent && (got == "PASS" || name in has_failed_child)) continue

    line = exception_of(name)
    expected = !line ? "PASS" : kind[line] == "fail" ? "FAIL" : "SKIP"
    if (kind[line] == "local" && got == "PASS") expected = "PASS"
    if (kind[line] != "local" || got == "PASS") is_used[line] = 1
    count[got]++
    if (got != expected) problem(name ": " got ", expected " expected)
  }

  for (line = 1; line <= exceptions; line++)
    if (!partial && !(line in is_used)) problem("no test matches the exception " glob[line])

  printf "%s: %d leaves pass, %d fail, %d are skipped; %d unexpected\n", run, count["PASS"], count["FAIL"], count["SKIP"], problems
  exit problems > 0
}

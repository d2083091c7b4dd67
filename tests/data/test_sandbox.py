"""A chat template gives what Jinja gives, and can neither run for ever nor fill the memory."""

import tracemalloc

import pytest
from jinja2.sandbox import ImmutableSandboxedEnvironment
from refusals import refused

from mpitrain.data.text.sandbox import Template

MESSAGES = [{"role": "user", "content": " Hi, you "}, {"role": "assistant", "content": "a</think>b", "n": [3, 1, 2]}]
BIG = "{% set s = 'a' * 30000 %}"
DOUBLED = "{% set n = namespace(x='ab') %}{% for i in range(99) %}{% set n.x = VALUE %}{% endfor %}{{ n.x }}"
OFTEN = "{% for i in range(99999) %}{% for j in range(99999) %}BODY{% endfor %}{% endfor %}"


def render(source, messages=MESSAGES):
    return Template(source).render({"messages": messages}).text


@pytest.mark.parametrize(
    "source",
    [
        "{% for m in messages[::-1] if m.role != 'x' %}{{ loop.index ~ loop.last ~ loop.length }}{% endfor %}",
        "{{ messages | map(attribute='role') | map('upper') | join('-') }} {{ messages[1].n | sort | reverse | list }}",
        "{{ messages | selectattr('role', 'equalto', 'user') | list | length }}{{ 'a' in messages | map('string') }}",
        "{% for k, v in messages[1].items() %}{{ '%s=%5s' % (k, v) }}{{ '{:>3}{}'.format(k, 2**5) }}{% endfor %}",
        "{% macro f(x) %}{{ x * 2 }}{{ varargs }}{{ caller() }}{% endmacro %}{% call f('a', 1) %}b{% endcall %}",
        "{% set a, b = messages[1].content.split('</think>') %}{% set c %}{{ a }} {% endset %}{{ c | trim }}{{ b }}",
        "{% for x in [[1, [2]], 3] recursive %}{{ loop(x) if x is iterable else loop.cycle(x, 0) }}{% endfor %}",
        "{% filter upper %}{{ messages[0].get('x', 'none') | replace('n', 'mm') | indent(2, true) }}{% endfilter %}",
        "{% for x in [] %}{% else %}{{ 1 < 2 < 3 }}{{ {'a': (1, 2)}['a'][1:] }}{{ nothing | default(7) }}{% endfor %}",
    ],
)
def test_counting_changes_no_text(source):
    assert render(source) == ImmutableSandboxedEnvironment().from_string(source).render(messages=MESSAGES)


ENDLESS = [
    OFTEN.replace("BODY", ""),
    "{% for i in range(99999) %}{% for j in range(99999) if false %}{% endfor %}{% endfor %}",
    "{% macro f(n) %}{% if n %}{{ f(n - 1) }}{{ f(n - 1) }}{% endif %}{% endmacro %}{{ f(60) }}",
    "{% for x in [40] recursive %}{% if x %}{{ loop([x - 1, x - 1]) }}{% endif %}{% endfor %}",
    BIG + OFTEN.replace("BODY", "{% if 'ab' in s %}{% endif %}"),
    BIG + OFTEN.replace("BODY", "{% set t = s | unique | list %}"),
    BIG + "{% set t %}" + OFTEN.replace("BODY", "{{ s }}") + "{% endset %}",
    BIG + "{{ s | wordwrap(1) }}",
    "{{ [1] | slice(10**9) | list }}",
]
HUGE = [
    "{{ 'a' * 10**10 }}",
    "{{ 9**999999999 }}",
    "{{ [[1] * 3000] * 3000 }}",
    *(DOUBLED.replace("VALUE", value) for value in ("n.x + n.x", "n.x ~ n.x", "[n.x, n.x]", "dict(a=n.x, b=n.x)")),
    DOUBLED.replace("'ab'", "3").replace("VALUE", "n.x * n.x"),
    *(f"{{{{ 'a'{call}(10**10) }}}}" for call in (" | center", ".ljust", ".zfill", ".expandtabs", " | indent")),
    *(
        f"{{{{ {text} }}}}"
        for text in ("'%9999999999s' % 1", "'%*s' | format(10**10, 1)", "'{:{}}'.format(1, '9' * 10)")
    ),
    *(f"{BIG}{{{{ {text} }}}}" for text in ("s.replace('', s)", "s | join(s)", "s.join(s)", "s.translate({97: s})")),
    "{{ [[1]] | tojson(indent=10**10) }}",
    "{{ [1] | batch(10**10, 0) | list }}",
    "{{ 1 | round(-(10**9)) }}",
    "{{ range(999) | map('center', 60000) | list }}",
]


@pytest.mark.thorough(except_for=["source4", "source14"])
@pytest.mark.parametrize("source", ENDLESS + HUGE, ids=lambda source: f"source{(ENDLESS + HUGE).index(source)}")
def test_a_template_without_an_end_is_refused(source):
    template = Template(source)
    tracemalloc.start()
    try:
        line = refused(template.render, {"messages": MESSAGES})
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert line.startswith("the model's chat template ") and line.endswith("raise MPITRAIN_MAX_MIB") and peak < 1 << 25


def test_the_limits_grow_with_the_chat_and_with_the_budget(monkeypatch):
    long = [{"role": "user", "content": "a" * 1000}] * 300
    growing = "{% set n = namespace(x='') %}{% for m in messages %}{% set n.x = n.x + m.content %}{% endfor %}{{ n.x }}"
    assert len(render(growing, long)) == 300_000
    assert refused(render, "{{ 'a' * 99999 }}", []) == (
        "the model's chat template makes more than 65,704 characters for a chat of 0 messages, expected less; if it is "
        "the right template, raise MPITRAIN_MAX_MIB"
    )
    monkeypatch.setenv("MPITRAIN_MAX_MIB", "512")
    assert len(render("{{ 'a' * 99999 }}")) == 99_999

"""Chat templates in the common styles. Each has its answers between « and », which are not part of it.

`plain` removes these marks, and `marked` turns them into the tag `generation`, so that transformers tells which tokens
are answers.
"""

HEADER = "<|im_start|>assistant\n"
PROMPT = "{% if add_generation_prompt %}" + HEADER + "{% endif %}"
CALLS = (
    "{% for call in m.tool_calls or [] %}<call>{{ call.function.name }} {{ call.function.arguments | tojson }}</call>"
    "{% endfor %}"
)
TOOLS = "{% if tools %}<|im_start|>system\n{{ tools | tojson(indent=1) }}<|im_end|>\n{% endif %}"


def turns(answer="{{ m.content }}", end="<|im_end|>", header="<|im_start|>{{ m.role }}\n", other="{{ m.content }}"):
    """Return the loop of a template that gives each turn a header and an end."""
    return (
        "{% for m in messages %}" + header + "{% if m.role == 'assistant' %}«" + answer + end + "»"
        "{% else %}" + other + end + "{% endif %}{{ '\\n' }}{% endfor %}"
    )


STYLES = {
    "ChatML": "{{ bos_token }}" + turns() + PROMPT,
    "Llama 2": (
        "{% for m in messages %}{% if m.role == 'assistant' %}«{{ ' ' + m.content.strip() + ' ' + eos_token }}»"
        "{% elif m.role == 'user' %}{{ bos_token }}[INST] {% if loop.index == 2 and messages[0].role == 'system' %}"
        "<<SYS>> {{ messages[0].content }} <</SYS>> {% endif %}{{ m.content.strip() }} [/INST]{% endif %}{% endfor %}"
    ),
    "Llama 3": (
        "{{ bos_token }}"
        + turns("{{ m.content | trim }}", "{{ eot_token }}", "<|im_start|>{{ m.role }}<|im_end|>\n\n")
        + "{% if add_generation_prompt %}<|im_start|>assistant<|im_end|>\n\n{% endif %}"
    ),
    "Zephyr": (
        turns(end="{{ eos_token }}", header="<|{{ m.role }}|>\n") + "{{ '<|assistant|>\\n' if add_generation_prompt }}"
    ),
    "Phi": turns(end="<|end|>") + "{% if add_generation_prompt %}" + HEADER + "{% else %}{{ eos_token }}{% endif %}",
    "Vicuna": (
        "{% if messages[0].role != 'system' %}Be good. {% endif %}"
        + turns(end="{{ eos_token }}", header="{{ m.role | upper }}: ")
        + "{% if add_generation_prompt %}ASSISTANT: {% endif %}"
    ),
    "always a header": turns() + HEADER + "\n",
    "tools": TOOLS + turns("{{ m.content }}" + CALLS) + PROMPT,
    "named": TOOLS + turns(CALLS + "{{ m.content }}") + PROMPT,  # is "tool_use", beside ChatML as "default"
    "reasoning of the last turn": (
        turns("{% if loop.last %}<think>\n{{ m.reasoning_content }}\n</think>\n\n{% endif %}{{ m.content }}") + PROMPT
    ),
    "reasoning in the prompt": (
        turns("{{ m.reasoning_content }}</think>{{ m.content }}", header="<|im_start|>{{ m.role }}\n<think>\n")
        + "{% if add_generation_prompt %}"
        + HEADER
        + "<think>\n{% endif %}"
    ),
    "own marks": turns(HEADER + "{{ m.content }}", "<|im_end|>\n", "", "<|im_start|>{{ m.content }}") + PROMPT,
}


def plain(template):
    return template.replace("«", "{{ '' }}").replace("»", "{{ '' }}")


def marked(template):
    return template.replace("«", "{% generation %}").replace("»", "{% endgeneration %}")

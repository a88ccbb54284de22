"""Usage: reference.py jinja2|ansible

Prints a JSON list of the templates in DIALECT.txt, each with the text that the real program renders from vars.json.
Each line of the file is one template, in which ⏎ stands for a line break. It can include the files in files.json.
"""

import json
import sys
from pathlib import Path

import jinja2
from ansible.parsing.ajson import AnsibleJSONDecoder
from ansible.parsing.dataloader import DataLoader
from ansible.plugins.loader import init_plugin_loader
from ansible.template import Templar


def render_with_jinja2(template, variables):
    extensions = ["jinja2.ext.do", "jinja2.ext.loopcontrols"]
    environment = jinja2.Environment(undefined=jinja2.StrictUndefined, extensions=extensions, loader=files)
    return environment.from_string(template).render(json.loads(variables))


def render_with_ansible(template, variables):
    variables = json.loads(variables, cls=AnsibleJSONDecoder)
    # A playbook run adds this variable.
    variables = {**variables, "vars": variables}
    templar = Templar(DataLoader(), variables)
    templar.environment.loader = files
    return templar.do_template(template, escape_backslashes=False)


init_plugin_loader()
directory, dialect = Path(__file__).parent, sys.argv[1]
render = {"jinja2": render_with_jinja2, "ansible": render_with_ansible}[dialect]
templates = [line.replace("⏎", "\n") for line in (directory / f"{dialect}.txt").read_text("utf-8").splitlines()]
variables = (directory / "vars.json").read_bytes()
files = jinja2.DictLoader(json.loads((directory / "files.json").read_bytes()))
json.dump([(template, render(template, variables)) for template in templates], sys.stdout)

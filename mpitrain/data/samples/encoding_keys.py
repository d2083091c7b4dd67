"""The keys of a schema that say how text, audio and the images of a pretrained model become inputs."""

import json
from dataclasses import dataclass, field

from mpitrain.data.samples.preprocessing import Preprocessing


@dataclass(frozen=True, kw_only=True)
class EncodingKeys:
    """The part of a `Schema` that the readers of text and audio own, and those for pretrained models."""

    vocabulary: int = 0
    """The number of token ids of a text; 0 for bytes."""

    tokenizer: str = field(default="", repr=False)
    """The content of the tokenizer.json of a text."""

    dialogue: str = ""
    """If the text was of prompts and answers: "chats" or "pairs"."""

    rate: int = 0
    """The sample rate of audio, in Hz."""

    preprocessing: Preprocessing | None = field(
        default=None, metadata={"to_json": Preprocessing.to_dict, "from_json": Preprocessing.from_dict}
    )
    """What a pretrained model expects of its inputs; None for other models."""

    def tokens(self) -> dict[int, str | bytes]:
        """Return the tokens of a text by id; empty if the text was given as ids, without a tokenizer."""
        if not self.tokenizer:
            return {} if self.vocabulary else {number: bytes([number]) for number in range(256)}
        content = json.loads(self.tokenizer)
        vocabulary = content["model"]["vocab"]
        if not isinstance(vocabulary, dict):  # Unigram has a list of tokens with their scores
            vocabulary = {token: number for number, (token, _) in enumerate(vocabulary)}
        added = {token["id"]: token["content"] for token in content.get("added_tokens") or ()}
        return added | {number: token for token, number in vocabulary.items()}
